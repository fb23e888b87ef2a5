"""`--upload-on` and `--upload-when`: which messages open a window of the black box.

`syntax` parses a condition, and `evaluation` applies it to a payload. `rules` and `items` remember
for which publishers and items it holds. `waiting` has the messages that lack a definition. `limits`
keeps one trigger from taking what the others need.
"""
