"""A sample names the member that wrote it, whatever happens to that member's id while it waits."""

import pytest
from certificates import Authority
from discovered import domain, in_a_loop, until
from polling import DEADLINE_S, NEVER_S

from orderwire import DeltaCausal, Participant, Topic

pytestmark = pytest.mark.network

ORDER = DeltaCausal(lifetime_ms=NEVER_S * 1_000)
CAUSES, EFFECTS, OTHER = (Topic(name, order=ORDER) for name in ("causes", "effects", "other"))


class Cut:
    """Drops the datagrams to one member."""

    to = None

    def fate(self, to, data):
        return () if to == self.to else (0,)


async def check(reader, cut):
    """Let the cause through, which releases the waiting samples."""
    cut.to = None
    samples = [await reader.read(DEADLINE_S) for _ in range(21)]
    assert [(each.source, each.topic, each.data) for each in samples] == [
        ("ana", "causes", b"cause"),
        *(("eve", "effects", b"%d" % number) for number in range(20)),
    ]


@pytest.mark.parametrize("change", ["announces another name", "is replaced"])
@in_a_loop
async def test_a_waiting_sample_keeps_its_source_and_topic(tmp_path, change):
    ca, cut = Authority(tmp_path, "test"), Cut()
    credentials = {name: ca.credentials(name) for name in ("ana", "ben", "eve", "zoe", "server")}
    async with domain("default", id_space=3, credentials=credentials["server"]) as bootstrap:

        def member(name, **options):
            return Participant(name, bootstrap=bootstrap, credentials=credentials[name], **options)

        async with member("ana", impairment=cut) as ana, member("ben") as ben:
            reader, causes = ben.reader("**", order=ORDER), ana.writer(CAUSES)
            async with member("eve") as eve:
                heard, effects = eve.reader(CAUSES), eve.writer(EFFECTS)
                await causes.wait_matched(2, DEADLINE_S)
                await effects.wait_matched(1, DEADLINE_S)
                cut.to = ben.id
                causes.write(b"cause")
                await heard.read(DEADLINE_S)
                for number in range(20):
                    effects.write(b"%d" % number)
                await effects.flush(DEADLINE_S)
                if change == "announces another name":
                    eve._members._name = "ana"
                    eve._members._announce()
                    await until(lambda: all(peer.name == "ana" for peer in ben.peers()))
                    await check(reader, cut)
            if change == "is replaced":
                async with member("zoe") as zoe:
                    assert zoe.id == eve.id
                    zoe.writer(OTHER)
                    await until(lambda: "zoe" in ben.connected)
                    await reader.wait_matched(2, DEADLINE_S)
                    await check(reader, cut)
