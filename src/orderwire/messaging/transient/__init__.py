"""`TransientLocal` durability: writers keep their latest samples for late readers."""
