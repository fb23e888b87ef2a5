"""The audit of send and delivery logs that other messaging systems wrote."""
