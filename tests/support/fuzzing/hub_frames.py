"""A client's frames, parsed and then applied to the hubs' state and turned into records."""

from orderwire import Persistent
from orderwire.messaging.control import Subscribe
from orderwire.messaging.envelopes import pack_envelopes
from orderwire.messaging.total import payload
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.messaging.total.hub import messages
from orderwire.messaging.total.hub.records import RecordEpoch, checked
from orderwire.messaging.total.hub.register import Register
from orderwire.messaging.total.hub.sessions import HubSessions
from orderwire.messaging.total.hub.state import HubState
from orderwire.net.identity import Identity
from orderwire.records.samples import FIXED, TAG, Envelope

HUB = Member(0, 1)
ATTACH = messages.Attach(1, 1, None, 0)


def seeds():
    greeting = payload.encode_greeting(payload.Greeting(0, "a", b"", (Subscribe(1, "t", ""),)))
    body = pack_envelopes([Envelope(b"x", b"key", meta=FIXED.pack(TAG, 7, 1, 0))], 100)[0][0]
    samples = payload.head("t", several=True) + payload.encode_stamp(1) + body
    info = StreamInfo(7, "t", Persistent(partitions=2), "", None, b"", False)
    parts = [
        messages.MessagePart(0, 1, greeting, None, 1, 0, is_greeting=True),
        messages.MessagePart(1, 1, samples, b"\x01", 1, 0, stream=7, info=info),
    ]
    yield from map(messages.encode, [ATTACH, messages.Submit(1, 1, -1, parts)])


def parse(data):
    frame = messages.decode_frame(data)
    sessions = HubSessions(state := HubState(era=1, view=0, least=1, quarantine_ns=1))
    sessions.install({HUB: messages.HubStatus(1, "a", False, True, 1, 1, 1)})
    sessions.apply(HUB, messages.Attached(ATTACH, "a", Identity()), 0)
    if isinstance(frame, messages.Attach):
        sessions.apply(HUB, messages.Attached(frame, "a", Identity()), 0)
    elif isinstance(frame, messages.Submit):
        sessions.apply(HUB, frame, 0)
    recording, client = RecordEpoch(Register(), b"group"), state.clients[1]
    for each in state.waiting:
        if each.parts[-1].stream in client.streams:
            message = checked(each, client, lambda kafka_topic: True)
            recording.partitions[message.info.kafka_topic] = 2
            recording.add(message, [], 0, is_timed=True)
    sessions.apply(HUB, messages.Logged(state.term, state.ticket, {}), 0)
