"""Redfish requests, with sushy. Only the child process imports this module.

Each request carries the password (basic authentication), so a killed process leaves no session open on the BMC.
"""

import contextlib
import hashlib
import ssl
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import requests
import sushy
import urllib3
from kubefort.errors import describe
from kubefort.kubeadm.addresses import host_port
from kubefort.model.settings.power import BmcAddress, PowerState, parse_address
from requests.adapters import HTTPAdapter
from sushy.auth import BasicAuth
from sushy.connector import Connector
from sushy.exceptions import AccessError, HTTPError
from sushy.resources.system.system import System

from kubefort_coordinator.features.power.bmc.call import BmcRequest, PowerError

MAX_ANSWER_BYTES = 1 << 20
_CONNECT_TIMEOUT_S = 5
_READ_TIMEOUT_S = 20
_HTTPS_PORT = 443


class _System(System):  # type: ignore[misc]
    """Leaves out what is not about power: sushy rejects the whole answer for a date such as 0000-00-00."""

    boot = boot_progress = maintenance_window = memory_summary = status = _settings = None


class RedfishMachine:
    """One ComputerSystem of a Redfish service. Raises PowerError."""

    def __init__(self, address: BmcAddress, request: BmcRequest) -> None:
        url = f"https://{host_port(address.host, address.port)}"
        self._connector = Connector(url, server_side_retries=1, server_side_retries_delay=1)
        session = self._connector._session  # sushy has no parameter for an adapter
        session.trust_env = False  # no proxy, .netrc or CA from the environment
        session.max_redirects = 3
        session.adapters.clear()
        session.mount("", _OnlyThisBmc(address, request))
        with _typed_errors():
            login = BasicAuth(request.bmc.username.encode(), request.password)
            service = sushy.Sushy(url, auth=login, connector=self._connector)
            self._system = _System(self._connector, address.system or _only_system(service), root=service)
        if self._system.power_state is None:
            raise PowerError("bad-answer", "it reports no power state")
        self.uuid = str(self._system.uuid or "")
        self.state: PowerState = "off" if self._system.power_state == sushy.PowerState.OFF else "on"

    def switch(self, *, on: bool) -> None:
        choices = (sushy.ResetType.ON, sushy.ResetType.FORCE_ON) if on else (sushy.ResetType.FORCE_OFF,)
        with _typed_errors():
            offered = self._system.get_allowed_reset_system_values()
            usable = [choice for choice in choices if choice in offered]
            if not usable:
                raise PowerError("bad-answer", f"it does not offer the reset type {choices[0].value}")
            self._system.reset_system(usable[0])

    def close(self) -> None:
        self._connector.close()


def _only_system(service: Any) -> str:
    """Return the path of the service's only system. Raises PowerError if it has none or several."""
    paths: tuple[str, ...] = service.get_system_collection().members_identities
    if len(paths) != 1:
        examples = [path for path in paths[:4] if parse_address(f"redfish://bmc{path}")]
        advice = f"; add the path of one to the address, such as {' or '.join(examples)}" if examples else ""
        raise PowerError("bad-answer", f"it has {len(paths)} systems, expected one{advice}")
    return paths[0]


@contextlib.contextmanager
def _typed_errors() -> Iterator[None]:
    """Keep only the status of an HTTP error. Its body could repeat the password."""
    try:
        yield
    except AccessError as error:
        raise PowerError("login", f"it refuses the user or the password (HTTP {error.status_code})") from error
    except HTTPError as error:
        raise PowerError("bad-answer", f"it answers with HTTP {error.status_code}") from error


def _root_cause(error: BaseException) -> BaseException:
    """Return the innermost exception. requests and urllib3 also wrap exceptions by passing them as arguments."""
    if error.__cause__ is not None:
        return _root_cause(error.__cause__)
    for argument in error.args:
        if isinstance(argument, BaseException):
            return _root_cause(argument)
    return error


class _OnlyThisBmc(HTTPAdapter):
    """Sends requests only to the BMC's address, and checks the certificate of each connection before it is used."""

    def __init__(self, address: BmcAddress, request: BmcRequest) -> None:
        super().__init__()
        self._address = address
        pin = request.bmc.certificate_sha256
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # caFile may hold an intermediate CA
        if pin:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        elif request.ca:
            context.load_verify_locations(cadata=request.ca.decode("ascii", "ignore"))
        else:
            context.load_default_certs()
        self._pool = urllib3.HTTPSConnectionPool(
            address.host, address.port, ssl_context=context, assert_fingerprint=pin or None
        )

    def get_connection_with_tls_context(self, *_: Any, **__: Any) -> urllib3.HTTPSConnectionPool:
        return self._pool

    def cert_verify(self, *_: Any, **__: Any) -> None:
        """Do not let requests add its own CAs."""

    def send(self, request: requests.PreparedRequest, *_: Any, **__: Any) -> requests.Response:
        """Send a request to the BMC, and read an answer of at most MAX_ANSWER_BYTES. Raises PowerError."""
        target = urlsplit(str(request.url))
        port = target.port or _HTTPS_PORT
        if target.scheme != "https" or target.hostname != self._address.host or port != self._address.port:
            raise PowerError("bad-answer", "it redirects or links to another address")
        try:
            response = super().send(request, stream=True, timeout=(_CONNECT_TIMEOUT_S, _READ_TIMEOUT_S))
            # requests cannot limit the size of a body, so read it here and store it where requests would.
            response._content = response.raw.read(MAX_ANSWER_BYTES + 1, decode_content=True)
        except (requests.RequestException, urllib3.exceptions.HTTPError) as error:
            raise self._to_power_error(error) from error
        response._content_consumed = True
        response.raw.close()
        if len(response.content) > MAX_ANSWER_BYTES:
            raise PowerError("bad-answer", f"its answer is larger than {MAX_ANSWER_BYTES} bytes")
        return response

    def _to_power_error(self, error: Exception) -> PowerError:
        """Return the PowerError that describes an error of requests or urllib3."""
        cause = _root_cause(error)
        if isinstance(cause, ssl.SSLCertVerificationError):
            return PowerError(
                "certificate", f"its certificate is not trusted: {cause.verify_message}{self._fingerprint_note()}"
            )
        if isinstance(cause, urllib3.exceptions.SSLError):  # urllib3's own check
            return PowerError(
                "certificate", f"its certificate does not match certificateSHA256{self._fingerprint_note()}"
            )
        if isinstance(cause, ssl.SSLError) and cause.errno == ssl.SSL_ERROR_SSL:
            return PowerError("bad-answer", f"TLS failed ({cause.reason}), expected TLS 1.2 or later with ECDHE or DHE")
        if isinstance(cause, OSError):
            return PowerError("unreachable", f"it does not answer: {describe(cause)}")
        return PowerError("bad-answer", f"its answer is not valid HTTP ({type(cause).__name__})")

    def _fingerprint_note(self) -> str:
        """Fetch the certificate again, only to show its fingerprint."""
        try:
            pem = ssl.get_server_certificate((self._address.host, self._address.port), timeout=_CONNECT_TIMEOUT_S)
        except OSError:
            return ""
        return f" (found the SHA-256 {hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).hexdigest()})"
