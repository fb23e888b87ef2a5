"""The indexes, messages and checks that match writers with readers."""
