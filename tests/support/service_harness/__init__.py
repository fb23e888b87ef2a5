"""Replicated services whose members fail, among them the store of examples/kv_store."""
