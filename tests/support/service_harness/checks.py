"""What must hold at the end of a run."""

import json
import signal

import msgspec
from broker_harness.persistent_topics import consume

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import open_source
from service_harness.history import verdict
from service_harness.member import GROUP, Command, Store
from service_harness.service import until


def read_log(service):
    """Return the headers and command of each record that a `read_committed` consumer gets."""
    with service.log.host.entered():
        records = consume(service.log.address, "store")
    return [
        (dict(each.headers() or ()), msgspec.json.decode(each.value(), type=Command))
        for each in records
    ]


def replay(records):
    """Return the state that the group's records give, without the library's help."""
    store, seen = Store(), set()
    for headers, command in records:
        id = headers.get("orderwire-command")
        if "orderwire" in headers and id not in seen:
            store.apply(command)
        if id is not None:
            seen.add(id)
    return msgspec.to_builtins(store)


def linearizable(service):
    """Return Porcupine's verdict on the clients' history so far.

    An unconfirmed operation whose value is not in the log is left out. That spares Porcupine the
    search for its position, and can only turn `Ok` into `Illegal`.
    """
    operations = service.history.operations()
    logged = {command.value for _, command in read_log(service)} - {None}
    return verdict([each for each in operations if each.ended or each.value in logged])


def compare_replicas(service):
    """Stop the clients, and compare all replicas and a new one with a replay of the log."""
    service.stop(*set(service.running) - set(service.replicas), how=signal.SIGINT)
    service.add("replay", workers=0)
    service.wait_working("replay")
    service.load(service.replicas, 0, 0)
    processes = [service.running[name] for name in service.replicas]
    until(lambda: not any(each.ask("unfinished") for each in processes), "commands never finish")

    def caught_up():
        expected = replay(read_log(service))
        states = [state for each in processes for state in each.ask("states")]
        return all(each["commands"] >= expected["commands"] for each in states) and (
            expected == replay(read_log(service)) and (expected, states)
        )

    expected, states = until(caught_up, f"a replica lacks commands; see {service.folder}")
    orders = {each["digest"] for each in states}
    assert len(orders) == 1, f"{len(states)} replicas have {len(orders)} different orders"
    assert all(each == expected for each in states), "the replicas differ from the log's order"
    skipped = service.running["replay"].ask("skipped")
    assert skipped == service.foreign_records, f"a replay skipped {skipped} records"


def check_audit(service):
    for name in sorted(service.running, reverse=True):
        service.stop(name, how=signal.SIGINT)
    report, violations = audit(open_source(service.folder / "trace"))
    (run,) = (each for each in report.runs if each.run_id == f"service/{GROUP}")
    found = [each for each in violations.to_pylist() if each["run_id"] == run.run_id]
    assert run.verdict.value == "VALID", (run.incomplete, found[:5])


def finish(service):
    """Return the run's figures. Its `problems` should be empty."""
    problems = service.problems
    try:
        compare_replicas(service)
        if service.shape.traced:
            check_audit(service)
    except AssertionError as error:
        problems.append(str(error))
    if (result := linearizable(service)) != "Ok":
        problems.append(f"Porcupine's verdict is {result}")
    records, operations = read_log(service), service.history.operations()
    samples = [tuple(json.loads(own)[1:3]) for each, _ in records if (own := each.get("orderwire"))]
    if repeated := len(samples) - len(set(samples)):
        problems.append(f"the log has {repeated} samples twice")
    commands = [own for each, _ in records if (own := each.get("orderwire-command"))]
    if repeated := len(commands) - len(set(commands)):
        problems.append(f"the log has {repeated} commands twice")
    confirmed = [each for each in operations if each.ended]
    if lost := {each.value for each in confirmed} - {None, *(each.value for _, each in records)}:
        problems.append(f"the log lacks {len(lost)} confirmed writes")
    return {
        "operations": len(operations),
        "confirmed": len(confirmed),
        "records": len(records),
        "porcupine": result,
        "problems": problems,
    }
