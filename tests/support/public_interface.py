"""Describes the JSON output of a command, for comparison with a release's."""


def json_keys(document, path=""):
    """The paths of all keys in a JSON document. Keys that are numbers or file names become N."""
    if isinstance(document, list):
        return {key for item in document for key in json_keys(item, f"{path}[]")}
    keys = set()
    for key, value in document.items() if isinstance(document, dict) else ():
        below = f"{path}.{'N' if key.isdigit() or '/' in key else key}"
        keys |= {below, *json_keys(value, below)}
    return keys
