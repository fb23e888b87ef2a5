"""The verdicts on resent messages, for servers and failures that a test cannot cheaply produce."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from orderwire.recorder.adapter import Selection
from orderwire.recorder.mqtt import receipt_file
from orderwire.recorder.mqtt import receipts as module
from orderwire.recorder.mqtt.copies import INDEX_BITS
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.receipt_file import ReceiptFile
from orderwire.recorder.mqtt.receipts import Receipts, RepeatVerdict
from orderwire.recorder.mqtt.sessions import MqttSession
from orderwire.recorder.mqtt.subscription import MqttSubscription
from orderwire.recorder.report import Report

VERSION_1 = Path(__file__).parents[2] / "compat/mqtt-receipts-1"
SIGNS = {RepeatVerdict.NEW: "+", RepeatVerdict.REPEAT: "-", RepeatVerdict.UNCERTAIN: "?"}


class Run:
    """A run of a bridge. A message's sequence number in the log is its packet id."""

    def __init__(self, path=None, stored=None, client_id="bridge"):
        async def are_stored(places, _):
            return {each: stored[each[2]] for each in places if each[2] in stored}

        self.receipts = Receipts()
        if path is not None:
            self.file = ReceiptFile(path, client_id)
            asyncio.run(self.receipts.load(self.file, are_stored, was_acknowledged=False))

    def receive(self, text):
        """Take `7a 8b!`, where `!` is DUP, and return the verdicts as `SIGNS`."""
        signs = ""
        for word in text.split():
            name = word.rstrip("!")
            message = MqttMessage(int(name[:-1]), 1, False, word != name, "t", name[-1].encode())
            is_judged = message.dup or self.receipts.is_resuming
            verdict = self.receipts.judge(message) if is_judged else RepeatVerdict.NEW
            if verdict is not RepeatVerdict.REPEAT:
                self.receipts.add(message, ("log", 1, message.mid), is_judged=is_judged)
            signs += SIGNS[verdict]
        self.receipts.save()
        return signs

    def reconnect(self, text):
        self.receipts.begin_connection(after_failure=True)
        return self.receive(text)

    def flush(self):
        self.receipts.save(self.receipts.count)


def started(text, path=None):
    run = Run(path)
    run.receipts.clear()
    assert set(run.receive(text)) == {"+"}
    return run


@pytest.mark.parametrize(
    ("before", "after", "verdicts"),
    [
        ("7a 8b 9a", "8b! 9a! 10a! 11a", "--++"),
        ("65534a 65535a 1a", "65535a! 1a! 2a!", "--+"),
        pytest.param("7a 8b 9a", "7a! 8b 9a 10a", "-??+", id="older state"),
        pytest.param("7a 8b 9a", "8a 9a", "++", id="older state and new readings"),
        pytest.param("1a 1a 2b", "1a! 2a! 3a! 1a", "?+++", id="lowest free id"),
        pytest.param("1a 1b", "1a!", "+", id="an earlier use of the id"),
        pytest.param("1a", "1a!", "?", id="no evidence"),
    ],
)
def test_only_an_undecidable_message_is_uncertain(before, after, verdicts):
    assert started(before).reconnect(after) == verdicts


def test_equal_readings_stay_new_when_the_ids_come_round_again():
    run = started(" ".join(f"{each % 65_535 + 1}a" for each in range(65_540)))
    assert run.reconnect("4a! 5a! 6a! 90a! 91a") == "--+++"


def test_the_ids_that_follow_an_older_state_are_new():
    run = started("1a 2a 3a 4a")
    assert run.reconnect("2a!") == "-"
    run.receipts.end_repeats()
    assert run.reconnect("3a!") == "+"


def test_a_state_from_before_the_oldest_receipt_is_uncertain(monkeypatch):
    monkeypatch.setattr(module, "KEPT", 4)
    run = started(" ".join(f"{each}a" for each in range(1, 20)))
    assert run.reconnect("3a! 4a") == "??"
    run.receipts.end_repeats()
    assert run.receive("5a") == "+"


def test_the_run_after_a_kill_looks_up_the_last_messages(tmp_path):
    first = started("1a 2a", tmp_path / "file")
    first.flush()
    first.receive("3a 4a 5a 6a")
    first.file.close()
    second = Run(tmp_path / "file", {3: True, 4: False, 5: True})
    assert second.reconnect("2a! 3a! 4a!") == "--+"
    second.flush()
    second.file.close()
    third = Run(tmp_path / "file")
    assert third.reconnect("4a! 5a! 6a! 7a!") == "--?+"
    third.receipts.close()


@pytest.mark.parametrize(
    ("event", "verdicts"),
    [
        ("kill", "-++"),
        ("reboot", "-++"),
        ("power cut", "-?+"),
        ("torn", "-?+"),
        ("corrupt", "??+"),
        ("other session", "??+"),
    ],
)
def test_a_file_that_may_lack_receipts_vouches_for_no_other(tmp_path, monkeypatch, event, verdicts):
    first = started("1a 2a", path := tmp_path / "file")
    first.flush()
    (first.receipts if event == "reboot" else first.file).close()
    if event in ("reboot", "power cut"):
        monkeypatch.setattr(module, "GroupClock", lambda: SimpleNamespace(boot_id="later"))
    elif event != "kill":
        content = path.read_bytes()
        damaged = {"torn": content + b"\x09", "corrupt": content.replace(b"last_id", b"lost_id")}
        path.write_bytes(damaged.get(event, content))
    second = Run(path, client_id="other" if event == "other session" else "bridge")
    assert second.reconnect("2a! 3a! 4a") == verdicts
    second.receipts.close()


def test_version_1_of_the_file_opens(tmp_path):
    (tmp_path / "file").write_bytes(VERSION_1.read_bytes())
    run = Run(tmp_path / "file", {3: True, 4: False})
    assert run.reconnect("2a! 3a! 4a! 5a!") == "--++"
    run.receipts.close()


def test_the_file_stays_small_and_keeps_the_unconfirmed_receipts(tmp_path, monkeypatch):
    monkeypatch.setattr(receipt_file, "APPENDED_BYTES_MAX", 100)
    first = started("1a", tmp_path / "file")
    for each in range(2, 200):
        first.flush()
        first.receive(f"{each}a")
    first.file.close()
    assert (tmp_path / "file").stat().st_size < 8 * 200 + 400
    second = Run(tmp_path / "file", {199: False})
    assert second.reconnect("198a! 199a!") == "-+"
    second.receipts.close()


def test_an_equal_message_of_the_new_filter_may_be_a_copy_of_the_old_filters_last_one():
    subscription = MqttSubscription(Selection(["a/*"]), Report(), lasts=True)
    subscription.resume(MqttSession("server", "bridge", "", ("a/**",)))
    connection = SimpleNamespace(session_present=True)
    current = subscription._filter_set << INDEX_BITS
    doubted = []
    for packet_id, identifier in enumerate([1, 1, current, current], 1):
        message = MqttMessage(packet_id, 1, False, False, "a/b", b"ON", subscriptions=(identifier,))
        assert not subscription.is_copy(message, connection)
        doubted.append(subscription.doubted is message)
    assert doubted == [False, False, True, False]
