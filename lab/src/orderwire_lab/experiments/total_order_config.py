"""Configures and computes one point of S003's evaluation. [S003:sec.4.3]

A point comes from the formulas, from a Monte Carlo estimate over random windows, or from a run of
the protocol over the simulated channel. PDU counts are given as fractions of the messages. Times
are in slots; a slot is the transmission time of one PDU.

Retransmissions are reported in three units:

* `broadcast`: the PDUs that the group puts on the channel.
* `entity`: those that are addressed to one member.
* `resent`: the paper's comparison, which uses `broadcast` for selective retransmission and `entity`
  for go-back.
"""

import msgspec

from orderwire.messaging.total.core.settings import Delivery
from orderwire_lab.baselines.total.catalog import ALGORITHMS, algorithm
from orderwire_lab.sim.total.costs import Load, measure
from orderwire_lab.sim.total.formulas import repeated_share, sorted_share
from orderwire_lab.sim.total.window import measure_windows

PHASES = ("formulas", "windows", "run")
MEMBERS_MAX = 100
GO_BACK = "st-go-back"
"""The protocol that retransmits all PDUs after the failure line. The others resend only losses."""


class TotalOrderConfig(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="total-order"
):
    """The parameters of one point, except its seed."""

    algorithm: str
    """A protocol from the catalog. Formulas and windows distinguish only ST from go-back."""
    phase: str = "run"
    """How the point is computed.

    * `formulas`: from the paper's formulas.
    * `windows`: from the failure lines of random windows with random losses.
    * `run`: by simulating the protocol, with all its guarantees checked.
    """
    members: int = 10
    """n: the group size."""
    share: float = 0.5
    """d/n: the fraction of members that are a message's destinations. d is at least 1."""
    loss: float = 0.01
    """f: the probability that a destination misses a message or, in runs, a NULL."""
    spares_control: bool = True
    """For runs: whether ST's control PDUs are never lost, as in the reference cost model.

    Otherwise any PDU of any protocol may be lost.
    """
    control_slots: int = 200
    """For runs: the retransmission interval of control PDUs and NAKs."""
    corrected: bool = True
    """For formulas: whether to omit the spurious factor d/n that P_l has as published."""
    line: str = "source"
    """For windows: the kind of failure line. Go-back always uses `cut`.

    * `source`: one line per source, as in ST.
    * `cut`: the greatest consistent cut, as in Figure 6 and the formulas.
    """
    windows: int = 2_000
    """The number of windows per seed, of n PDUs each."""
    messages: int = 400
    """For runs: the number of messages."""
    gap_slots: float = 0.0
    """For runs: the mean time between two messages; 0 submits them all at once."""
    ack_slots: int = 10
    """T_ack: the acknowledgement delay."""
    delivery: str = Delivery.PREACK.value
    window: int = 8

    @property
    def destinations(self) -> int:
        """d: the number of destinations per message."""
        return max(1, round(self.share * self.members))

    def check(self) -> None:
        """Raise ValueError for invalid parameters."""
        deliveries = tuple(each.value for each in Delivery)
        known: list[tuple[str, str, tuple[str, ...]]] = [
            ("protocol", self.algorithm, tuple(ALGORITHMS)),
            ("phase", self.phase, PHASES),
            ("line", self.line, ("source", "cut")),
            ("delivery", self.delivery, deliveries),
        ]
        for what, value, values in known:
            if value not in values:
                raise ValueError(f"unknown {what} {value!r}; expected one of {', '.join(values)}")
        if not 2 <= self.members <= MEMBERS_MAX:
            raise ValueError(f"{self.members} members; expected 2 … {MEMBERS_MAX}")
        if not 0 < self.share <= 1:
            raise ValueError(f"share {self.share}; expected more than 0, at most 1")
        if not 0 <= self.loss < 1:
            raise ValueError(f"loss {self.loss}; expected at least 0, less than 1")
        if self.control_slots < 1:
            raise ValueError(f"control_slots {self.control_slots}; expected at least 1")
        if self.windows < 1 or self.messages < 1 or self.gap_slots < 0:
            raise ValueError(
                f"{self.windows} windows, {self.messages} messages, a gap of {self.gap_slots};"
                " expected at least one of each, and no gap below 0"
            )

    @property
    def cost(self) -> float:
        """The estimated time to compute the point, in microseconds."""
        if self.phase == "formulas":
            return 1_000.0
        if self.phase == "windows":
            return self.windows * self.members * (2.0 + 0.5 * self.destinations)
        return self.messages * self.members * 120.0

    def measure(self, seed: int) -> dict[str, float]:
        """Return the point's measures by name."""
        if self.phase == "formulas":
            return self._formulas()
        if self.phase == "windows":
            return self._windows(seed)
        return self._run(seed)

    def _formulas(self) -> dict[str, float]:
        """Evaluate the formulas. [S003:eq.1] [S003:eq.2] [S003:eq.3] [S003:eq.4] [S003:eq.5]"""
        n, d = self.members, self.destinations
        behind = sorted_share(n, d, self.loss, window=n, corrected=self.corrected)
        again = repeated_share(n, d, self.loss, window=n, corrected=self.corrected)
        # U counts the PDUs addressed to one entity; R counts those that the group broadcasts.
        broadcast = behind / self._part if self.algorithm == GO_BACK else again
        return {"sorted": behind, **self._sent_again(broadcast)}

    @property
    def _part(self) -> float:
        """The fraction of all messages that a member receives: d/n, with d rounded."""
        return self.destinations / self.members

    def _sent_again(self, broadcast: float) -> dict[str, float]:
        """Return the retransmissions in all three units. Each PDU goes to d of n members."""
        entity = broadcast * self._part
        resent = entity if self.algorithm == GO_BACK else broadcast
        return {"broadcast": broadcast, "entity": entity, "resent": resent}

    def _windows(self, seed: int) -> dict[str, float]:
        shares = measure_windows(
            seed,
            members=self.members,
            destinations=self.destinations,
            loss=self.loss,
            pdus=self.members,
            windows=self.windows,
        )
        goes_back = self.algorithm == GO_BACK
        is_cut = goes_back or self.line == "cut"
        return {
            "sorted": shares.behind_cut if is_cut else shares.behind_line,
            **self._sent_again(shares.resent_cut if goes_back else shares.lost),
        }

    def _run(self, seed: int) -> dict[str, float]:
        row = measure(
            algorithm(self.algorithm),
            Load(
                members=self.members,
                destinations=self.destinations,
                messages=self.messages,
                gap_slots=self.gap_slots or None,
                loss=self.loss,
                spares_control=self.spares_control,
                control_slots=self.control_slots,
                ack_slots=self.ack_slots,
                delivery=Delivery(self.delivery),
                window=self.window,
                seed=seed,
            ),
        )
        found = {
            "transmissions": row.transmissions,
            "latency_slots": row.latency_slots,
            "slots": row.slots,
            "recoveries": float(row.recoveries),
            "sorted": row.behind,
            "mending": row.mending,
            **self._sent_again(row.repeated),
        }
        if row.recoveries:
            found["control"] = row.control
            found["pause_slots"] = row.pause_slots
        return found
