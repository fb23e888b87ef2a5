"""The log's record and status formats, topic mapping, and the merge of log and live samples."""
