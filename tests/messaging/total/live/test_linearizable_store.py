"""The reference service has one history through every disruption, as Porcupine confirms."""

import pytest
from service_harness import faults
from service_harness.checks import finish, linearizable
from service_harness.history import Operation, verdict
from service_harness.service import Shape, running_service, running_voters
from sweeps import swept

pytestmark = pytest.mark.needs("go")

KAFKA = pytest.mark.needs("maven")
BRIEF = ["foreign record", "one dead, one restarted", "replace frozen voters, hidden", "power cut"]
RUNS = [
    pytest.param(Shape(), BRIEF, id="brief"),
    pytest.param(Shape(directories=False), ["replace frozen voters"], id="without directories"),
    pytest.param(Shape(traced=True), ["kill: relay's host", "freeze: voter"], id="audited"),
    pytest.param(
        Shape(voters=5, log="kafka"),
        ["replace frozen voters, hidden"],
        id="five voters on Kafka",
        marks=KAFKA,
    ),
    *swept(
        [
            pytest.param(Shape(voters=5), faults.DISRUPTIONS, id="all"),
            pytest.param(Shape(log="kafka"), faults.DISRUPTIONS, id="all on Kafka", marks=KAFKA),
            pytest.param(
                Shape(directories=False), faults.DISRUPTIONS, id="all without directories"
            ),
        ]
    ),
]


@pytest.mark.needs("root")
@pytest.mark.network
@pytest.mark.serial
@pytest.mark.parametrize(("shape", "disruptions"), RUNS)
def test_the_service_returns_and_its_history_is_linearizable(shape, disruptions, tmp_path):
    with running_service(tmp_path, shape) as service:
        faults.play(service, disruptions)
        result = finish(service)
    assert result["problems"] == []
    assert result["confirmed"] > 100


@pytest.mark.needs("root")
@pytest.mark.network
@pytest.mark.serial
def test_porcupine_rejects_a_service_without_fencing(tmp_path):
    # Both groups also apply each other's commands from the log. Their orders differ only for
    # commands of the same few milliseconds, which rarely share one of many keys.
    shape = Shape(program=("-m", "service_harness.unfenced"), keys=1)
    with running_voters(tmp_path, shape) as service:
        assert linearizable(service) == "Ok"
        faults.play(service, ["replace frozen voters, hidden"])
        assert linearizable(service) == "Illegal"


def operation(began, ended, found, value=None, expected=None, key="k"):
    return Operation("process", "id", key, value, expected, began, ended, found)


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (operation(30, 40, "x"), "Ok"),
        (operation(15, 40, ""), "Ok"),
        (operation(30, 40, "", key="other"), "Ok"),
        (operation(30, 40, ""), "Illegal"),
        (operation(1, 5, "x"), "Illegal"),
        (operation(15, 40, "", "y", expected=""), "Illegal"),
        (operation(1, None, None, "y"), "Ok"),
    ],
)
def test_the_model_is_a_register_with_compare_and_set(second, expected):
    assert verdict([operation(10, 20, "", "x", expected=""), second]) == expected
