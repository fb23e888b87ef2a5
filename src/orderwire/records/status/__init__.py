"""Status records: what each recorder has written, dropped and still holds."""
