"""`--upload-on` and `--upload-when`: which messages open a window of the black box.

`syntax` parses a condition, and `evaluation` applies it to a payload. `rules` remembers for which
publishers it holds. `limits` keeps one trigger from taking what the others need.
"""
