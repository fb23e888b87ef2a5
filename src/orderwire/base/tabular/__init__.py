"""The files and arrays that traces, audits and lake tables share."""
