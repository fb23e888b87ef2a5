"""An alarm that cannot be committed at once stays urgent. The trigger's clock is virtual."""

from contextlib import closing

from lake_harness.plant import Plant, Polls
from lake_harness.recorders import Recorder

from orderwire.pipeline import Lake, TopicSource, ingest_fleet
from orderwire.pipeline.ingestion.auto import trigger


def test_one_alarm_soon_after_a_commit_waits_only_for_the_urgent_interval(
    servers, tmp_path, monkeypatch
):
    now, committed = 0.0, []
    monkeypatch.setattr(trigger, "monotonic", lambda: now)
    with closing(Plant(servers, tmp_path, "fleet")) as plant:
        robot, lake = Recorder(plant, "r1"), Lake(plant.root)

        def steps():
            nonlocal now
            for number in 1, 2:  # a topic's first records are urgent anyway
                robot.write(number)
                now += trigger.WAIT_MAX_S
                yield
            robot.write(3)
            for _ in range(3):
                now += trigger.URGENT_INTERVAL_S / 3
                yield
                committed.append(lake.rows("heat"))

        ingest_fleet(
            plant.spark,
            TopicSource(bootstrap=servers),
            lake,
            topics=f"{plant.site}/**",
            interval_s="auto",
            alarm_topics=robot.topic,
            stop=Polls(steps()),
        )
    assert committed == [2, 2, 3]
