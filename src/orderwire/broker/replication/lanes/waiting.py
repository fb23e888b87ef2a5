"""Produce requests in the local lane that wait to be ordered or committed."""

from collections import deque

import msgspec

from orderwire.broker.log import LogAppended, Refused
from orderwire.broker.replication.effects import Answer, Effects, Tell
from orderwire.broker.replication.lanes.messages import LaneForwarded, LaneSlice
from orderwire.broker.replication.view import BrokerId
from orderwire.kafka.error_codes import ErrorCode


class WaitingRequest(msgspec.Struct, gc=False):
    """One request in the lane."""

    position: int
    end: int
    """The position after its last byte."""
    asker: BrokerId | None
    """The broker that forwarded it; None for a local client."""
    token: int
    """The runtime's token or the forwarder's number; −1 once no response is owed."""
    at_commit: bool
    """Whether the response waits for the commit, rather than only for the cut."""
    count: int
    """The number of offsets that it takes."""
    offset: int = -1
    """Its base offset; −1 until a cut orders it."""
    duplicate: bool = False


class WaitingRequests:
    """The waiting requests, in lane order."""

    def __init__(self) -> None:
        self._requests: deque[WaitingRequest] = deque()
        self._unordered = 0
        """How many requests at the tail are not ordered yet. All before them are."""
        self._by_token: dict[int, WaitingRequest] = {}

    def __len__(self) -> int:
        return len(self._requests)

    def add(self, request: WaitingRequest) -> None:
        """Add a request that was just appended to the lane."""
        self._requests.append(request)
        self._unordered += 1
        if request.asker is None:
            self._by_token[request.token] = request

    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits. The batch stays."""
        request = self._by_token.pop(token, None)
        if request is not None:
            request.token = -1

    def forget_asker(self, asker: BrokerId) -> None:
        """Drop the responses to a forwarder that has disconnected."""
        for request in self._requests:
            if request.asker == asker:
                request.token = -1

    def boundary(self, start: int, limit: int) -> int:
        """Return the last request end in (start, limit], or else the first request's end."""
        found = start
        for request in self._requests:
            if request.end > limit:
                return request.end if request.position == start else found
            if request.position >= start:
                found = request.end
        return found

    def ordered(self, piece: LaneSlice, places: dict[int, int]) -> Effects:
        """Apply a cut's offsets, and answer the requests that need no commit or were rejected."""
        effects: Effects = []
        left_out = {position: (code, offset) for position, code, offset in piece.left_out}
        kept: deque[WaitingRequest] = deque()
        while self._unordered:
            request = self._requests[-self._unordered]
            if request.end > piece.end:
                break
            place = places.get(request.position)
            if place is not None:
                request.offset = place
            else:
                code, offset = left_out.get(
                    request.position, (ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, -1)
                )
                if code:
                    request.token = self._respond(
                        request,
                        Refused(ErrorCode(code), "the batch was not stored; retry"),
                        effects,
                    )
                    request.at_commit = False
                else:
                    request.offset = offset
                    request.duplicate = True
            if not request.at_commit:
                self._respond_with_offset(request, effects)
            self._unordered -= 1
        while self._requests and len(self._requests) > self._unordered:
            request = self._requests.popleft()
            if request.token != -1:
                kept.append(request)
        self._requests.extendleft(reversed(kept))
        return effects

    def passed(self, end: int) -> Effects:
        """Fail the unordered requests below `end`, which a copied log has at unknown offsets."""
        effects: Effects = []
        while self._unordered and self._requests[-self._unordered].end <= end:
            request = self._requests[-self._unordered]
            self._respond(
                request,
                Refused(
                    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
                    "the batch is stored, but this replica does not know its offset",
                ),
                effects,
            )
            request.token = -1
            self._unordered -= 1
        return effects

    def committed(self, high_watermark: int) -> Effects:
        """Answer the requests below the high watermark."""
        effects: Effects = []
        requests = self._requests
        while len(requests) > self._unordered:
            request = requests[0]
            if request.token != -1 and request.offset + request.count > high_watermark:
                break
            requests.popleft()
            self._respond_with_offset(request, effects)
        return effects

    def reverted(self, end: int) -> None:
        """Mark the requests from position `end` on as unordered, because their cut was undone."""
        number = len(self._requests)
        for request in self._requests:
            if request.position >= end:
                break
            number -= 1
        self._unordered = number
        for index in range(len(self._requests) - number, len(self._requests)):
            self._requests[index].offset = -1
            self._requests[index].duplicate = False

    def refuse_all(self, error: ErrorCode, message: str) -> Effects:
        """Fail every request. The batches stay in the lane and may still be committed."""
        effects: Effects = []
        refused = Refused(error, message)
        for request in self._requests:
            self._respond(request, refused, effects)
        self._requests.clear()
        self._by_token.clear()
        self._unordered = 0
        return effects

    def _respond_with_offset(self, request: WaitingRequest, effects: Effects) -> None:
        if request.token == -1:
            return
        last = request.offset + request.count - 1
        result = LogAppended(request.offset, last, duplicate=request.duplicate)
        request.token = self._respond(request, result, effects)

    def _respond(
        self, request: WaitingRequest, result: LogAppended | Refused, effects: Effects
    ) -> int:
        """Send the response if one is owed; return −1, the token of an answered request."""
        if request.token != -1:
            if request.asker is None:
                self._by_token.pop(request.token, None)
                effects.append(Answer(request.token, result))
            else:
                effects.append(Tell(request.asker, LaneForwarded(request.token, result)))
        return -1
