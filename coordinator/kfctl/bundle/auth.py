"""Answer a registry's authentication challenges with the ORAS SDK.

Each challenge gets a new ORAS backend, because a backend keeps an expired token and sends its token to every origin.
"""

import io
from typing import Any

import oras.auth
import requests
from kubefort.errors import InvalidInput, Refused

from kfctl.bundle.credentials import RegistryCredentials
from kfctl.bundle.download import HttpError, fetch


class _Transport(requests.adapters.BaseAdapter):
    """Gives the SDK's requests the same CAs, proxy, retries, timeout and size limit as every other download."""

    def __init__(self, *, needs_tls: bool) -> None:
        self._needs_tls = needs_tls

    def send(self, request: Any, *_: Any, **__: Any) -> requests.Response:
        if self._needs_tls and not request.url.startswith("https:"):
            raise Refused(f"the registry asks for credentials at {request.url}, which is not encrypted; expected https")
        response = requests.Response()
        form = request.body.encode() if request.body else None
        response.status_code = 200
        response.raw = io.BytesIO(fetch(request.url, request.headers, form=form))
        return response


class _RefreshTokenAuth(oras.auth.TokenAuth):  # type: ignore[misc]
    """Exchanges the OAuth 2 refresh token that `docker login` stores for some registries. The SDK lacks this."""

    def __init__(self, session: requests.Session, refresh_token: str) -> None:
        super().__init__()
        self.session = session
        self._form = {"grant_type": "refresh_token", "refresh_token": refresh_token}

    def request_anonymous_token(self, challenge: Any) -> Any:
        form = {**self._form, "client_id": "kfctl", "service": challenge.service, "scope": challenge.scope}
        return self.session.post(challenge.realm, data=form).json()["access_token"]


def answer(challenge: HttpError, login: RegistryCredentials | None) -> str:
    """Return the Authorization header for a 401 response. Raises `challenge` if there is none."""
    backend = _backend_for(challenge, login)
    if backend is None:
        raise challenge
    # The SDK expects the challenge as a response of the requests library.
    response = requests.Response()
    response.headers.update(challenge.headers)
    try:
        headers, is_answered = backend.authenticate_request(response, {})
    except HttpError as error:
        error.hint = challenge.hint
        raise
    except (ValueError, LookupError, TypeError, AttributeError) as error:  # the message may quote a token
        raise InvalidInput(f"{challenge.origin} did not issue a valid token", "check the registry's URL") from error
    if not is_answered:
        raise challenge
    return str(headers["Authorization"])


def _backend_for(challenge: HttpError, login: RegistryCredentials | None) -> Any:
    """Return an ORAS backend for the challenge's scheme, or None if the scheme is unknown or needs a missing login."""
    scheme = challenge.headers.get("www-authenticate", "").partition(" ")[0].lower()
    if scheme == "bearer":
        backend_name = "token"
    elif scheme == "basic" and login:
        backend_name = "basic"
    else:
        return None
    # The credentials for a registry that uses https must not go to a token server that does not.
    session = _new_session(needs_tls=login is not None and challenge.origin.startswith("https:"))
    backend = oras.auth.get_auth_backend(backend_name, session)
    if login is None:
        return backend
    if login.identity_token and scheme == "bearer":
        return _RefreshTokenAuth(session, login.identity_token)
    backend.set_basic_auth(login.username, login.password)
    return backend


def _new_session(*, needs_tls: bool) -> requests.Session:
    session = requests.Session()
    session.trust_env = False  # ~/.netrc would replace the credentials
    session.headers.clear()
    for prefix in ("http://", "https://"):
        session.mount(prefix, _Transport(needs_tls=needs_tls))
    return session
