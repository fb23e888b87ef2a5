"""The checks of every request: its Host and login. Also adds the response's security headers.

A console on loopback may have no login, so other web sites must not reach it through the user's
browser. The Host check stops DNS rebinding (421), and the browser's `Sec-Fetch-Site` header stops
cross-site requests (403). A login uses HTTP Basic, and fails if it is wrong or revoked (401), or if
its address has failed too often (429).
"""

import base64
import hmac
from collections.abc import Awaitable, Callable, Collection, Mapping
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from orderwire.server.console.logins import FailedLogins

_EMPTY_STYLE = "'sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU='"
"""Plotly creates an empty style element and fills it through the CSS object model."""
_CHALLENGE = {"WWW-Authenticate": 'Basic realm="Orderwire console", charset="UTF-8"'}
_HEADERS = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src 'self'; style-src 'self' {_EMPTY_STYLE}; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class ConsoleGuard:
    """ASGI middleware. It sets `scope["user"]` to the name that logged in, or to None."""

    def __init__(
        self,
        app: ASGIApp,
        hosts: Collection[str],
        users: Mapping[str, str],
        is_revoked: Callable[[str], Awaitable[bool]] | None = None,
    ) -> None:
        self._app = app
        self._is_revoked = is_revoked
        self._hosts = {host.lower() for host in hosts}
        self._users = users
        self._failures = FailedLogins()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Refuse the request or pass it on."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in _HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        refusal = self._refusal(scope) or await self._revocation(scope["user"])
        await (refusal or self._app)(scope, receive, send_with_headers)

    async def _revocation(self, user: str | None) -> Response | None:
        if user is None or self._is_revoked is None or not await self._is_revoked(user):
            return None
        return PlainTextResponse("the brokers do not accept this login", 401, _CHALLENGE)

    def _refusal(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        try:
            host = urlsplit("//" + headers.get("host", "")).hostname
        except ValueError:
            host = None
        if host not in self._hosts:
            return PlainTextResponse(
                f"host {host!r} is not allowed; start the console with --allow-host to add it", 421
            )
        # Other sites may link to the page, but not make the console work for them.
        if scope["path"] != "/" and headers.get("sec-fetch-site") in ("cross-site", "same-site"):
            return PlainTextResponse("requests from other sites are not allowed", 403)
        scope["user"] = None
        return self._log_in(scope, headers.get("authorization")) if self._users else None

    def _log_in(self, scope: Scope, authorization: str | None) -> Response | None:
        client = (scope.get("client") or ("",))[0]
        if self._failures.is_blocked(client):
            return PlainTextResponse("too many failed logins; retry in a minute", 429)
        if authorization is not None:
            scope["user"] = self._user(authorization)
            if scope["user"] is not None:
                return None
            self._failures.add(client)
        return PlainTextResponse("log in as a user of the --users file", 401, _CHALLENGE)

    def _user(self, authorization: str) -> str | None:
        scheme, _, encoded = authorization.partition(" ")
        try:
            name, _, password = base64.b64decode(encoded, validate=True).decode().partition(":")
        except ValueError:
            return None
        correct = hmac.compare_digest(password.encode(), self._users.get(name, "").encode())
        return name if correct and name in self._users and scheme.lower() == "basic" else None
