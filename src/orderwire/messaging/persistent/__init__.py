"""Writers and readers of `Persistent` topics. Their samples reach the log through `spool`."""
