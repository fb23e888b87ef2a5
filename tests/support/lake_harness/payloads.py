"""Decodes payloads without records around them."""

import numpy as np

from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder, SchemaGroup
from orderwire.pipeline.decoding.encodings.readers import reader_of
from orderwire.pipeline.decoding.kinds import EMPTY


def decode_as(values, schema):
    """Return the rows of payloads that all have one schema, and why others were refused."""
    group = SchemaGroup(reader_of(schema), np.arange(len(values)))
    return PayloadDecoder(EMPTY).decode_groups(values, [group])
