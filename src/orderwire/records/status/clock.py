"""Estimates the brokers' clock from the append times of status records."""

from orderwire.records.status.fold import StatusFold


class BrokerClock:
    """Call `before_read` and `after_read` around each read into a fold, with the local time."""

    def __init__(self, fold: StatusFold, offset_ms: int = 0, complete_ms: int = 0) -> None:
        self.offset_ms = offset_ms
        """The brokers' time minus the local time."""
        self._fold = fold
        self._complete_ms = complete_ms
        """When the last read began, if it reached the end of every status topic; otherwise 0."""
        self._began_ms = 0
        self._logged_before: dict[str, int] = {}

    def before_read(self, now_ms: int) -> None:
        """Remember which records are already known."""
        self._began_ms = now_ms
        self._logged_before = {name: topic.logged_ms for name, topic in self._fold.topics.items()}

    def after_read(self, now_ms: int, *, is_complete: bool) -> None:
        """Correct the offset by the least amount that puts the new records between two reads."""
        new = {
            name: topic.logged_ms
            for name, topic in self._fold.topics.items()
            if topic.logged_ms != self._logged_before.get(name)
        }
        if new:
            newest_ms = max(new.values())
            # A topic that has only now become visible, or is partly read, may end in an old record.
            if is_complete and self._complete_ms and new.keys() & self._logged_before.keys():
                self.offset_ms = min(self.offset_ms, newest_ms - self._complete_ms)
            self.offset_ms = max(self.offset_ms, newest_ms - now_ms)
        self._complete_ms = self._began_ms if is_complete else 0
