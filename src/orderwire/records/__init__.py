"""The formats of records, schemas and bags, and the merge of logged and live samples."""
