"""Records as confluent-kafka's serializers write them, or framed by hand."""

import io
import json

import fastavro
from confluent_kafka.serialization import MessageField, SerializationContext

from orderwire.pipeline.decoding.encodings import proto_files
from orderwire.records.schemas.protobuf import message_class


def record(name="Order", **fields):
    """Return an Avro record schema."""
    listed = [{"name": field, "type": kind} for field, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def logical(base, name, **more):
    return {"type": base, "logicalType": name, **more}


def avro_bytes(schema, value):
    fastavro.schemaless_writer(content := io.BytesIO(), schema, value)
    return content.getvalue()


def framed_avro(registry, schema, value, subject="orders-value"):
    return registry.register(subject, json.dumps(schema)) + avro_bytes(schema, value)


def proto_class(name, texts):
    """Compile `.proto` texts by file name, of which the last one has this message."""
    return message_class(name, proto_files.from_texts(texts))


def serialized(serializer, value, topic="orders", field=MessageField.VALUE, headers=None):
    return serializer(value, SerializationContext(topic, field, headers))
