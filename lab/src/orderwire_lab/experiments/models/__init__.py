"""The papers' analytical models, both as published and as derived from their assumptions."""
