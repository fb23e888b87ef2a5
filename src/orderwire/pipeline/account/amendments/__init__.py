"""What operators add to an account afterwards: explanations, and the bags of robots."""
