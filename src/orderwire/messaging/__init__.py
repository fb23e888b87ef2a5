"""Publish/subscribe: the participant, with a folder for each of its features."""
