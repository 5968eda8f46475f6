"""Find the expired certificates of the machine that kfctl runs on. This needs no coordinator and no API server."""

import datetime
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

from kubefort import findings
from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.certificates import Certificate, certificates
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import file_status, files, paths

from kfctl.api import credentials
from kfctl.cli import contexts
from kfctl.local import coordinator_setup
from kfctl.local.enrolment import check_valid

_OPERATOR_CERTIFICATE_WARNING = datetime.timedelta(days=14)


def problems(spec: NodeSpec | None, config: Path) -> Iterator[Finding]:
    """Yield the findings in the order in which to fix them. `spec` is the one stored on this host, if any."""
    yield from operator_problems(config, spec.node.name if spec else "")
    yield from _check_agent()
    # A worker's agent renews the kubelet's certificates as soon as it can connect, so they need no fix of their own.
    if spec is not None and spec.is_control_plane:
        yield from _check_control_plane(spec)


def _clock_warning() -> str:
    now = time.strftime("%Y-%m-%d %H:%M", time.gmtime(time.time()))
    return f"this host's clock shows {now} UTC; if that is wrong, correct the clock instead"


def operator_problems(config: Path, host: str = "") -> Iterator[Finding]:
    """Report the operator certificate that kfctl uses if it has expired, or expires soon."""
    try:
        expires = credentials.load(config).identity.expires
    except KubefortError:
        return
    now = datetime.datetime.now(datetime.UTC)
    if expires <= now:
        message = f"the operator certificate in {config} expired at {expires:%Y-%m-%d %H:%M} UTC"
        todo = _new_operator_fixes(config, host)
        yield findings.OPERATOR_CERTIFICATE_EXPIRED.report(message, _clock_warning(), fixes=todo)
    elif expires <= now + _OPERATOR_CERTIFICATE_WARNING:
        detail = f"it is valid until {expires:%Y-%m-%d %H:%M} UTC"
        renew = fixes.script(f"rm {shlex.quote(str(config))} && kfctl init")
        todo = (fixes.by_hand("as root on a host that runs a coordinator", *renew, destructive=True),)
        if contexts.is_remote():
            todo = _new_operator_fixes(config, host)
        yield findings.OPERATOR_CERTIFICATE_EXPIRING.report(detail=detail, fixes=todo)


def _new_operator_fixes(config: Path, host: str) -> Fixes:
    """Return how to replace an expired operator certificate. Root on a coordinator's host needs no other admin."""
    if coordinator_setup.is_only_coordinator():
        config_flag = () if config == paths.OPERATOR_CONFIG else ("--kfctl-config", str(config))
        when = "issues a new certificate, and does not change the cluster"
        return (fixes.kfctl(*config_flag, "init", when=when, host=host),)
    return (
        fixes.by_hand(
            f"remove {config}, and run `kfctl operator request`; root on a coordinator's host then runs "
            "`kfctl operator revoke` and `kfctl operator create`, whose output is for `kfctl operator accept`"
        ),
    )


def _check_agent() -> Iterator[Finding]:
    """Report this host's client certificate if it has expired."""
    try:
        agent = Identity.load(paths.IDENTITY)
        check_valid(agent)
    except Refused as error:
        name = agent.common_name
        next_step = f"as root on a control-plane host; then run the printed command on {name}"
        todo = [fixes.by_hand(next_step, "kfctl", "node", "readmit", name)]
        if coordinator_setup.is_replica() or file_status.is_visible(paths.DATABASE):
            todo.insert(0, fixes.wait("the agent signs a new certificate within a minute of its start"))
        yield findings.IDENTITY_INVALID.report(
            error.message, _clock_warning(), fixes=tuple(todo), hosts=(name,), subject="expired"
        )
    except KubefortError, OSError:
        return  # not a member, or not root


def _check_control_plane(spec: NodeSpec) -> Iterator[Finding]:
    """Report the expired certificates of etcd, the API server and the kubelet, without which no coordinator leads."""
    expired = [wanted for wanted in certificates(spec.cluster, spec.node, spec.peers) if _has_expired(wanted)]
    if not expired:
        return
    host = spec.node.name
    names = ", ".join(certificate.name for certificate in expired)
    todo: Fixes = (
        fixes.wait("the agent signs new certificates within a minute of its start, unless the host is paused"),
        fixes.journal("kubefort-agent", host),
    )
    external_cas = {certificate.ca for certificate in expired if certificate.ca in spec.cluster.external_cas}
    if external_cas:
        todo = _external_ca_fixes(host, stops_etcd="etcd" in external_cas)
    yield findings.CERTIFICATE_EXPIRED.report(
        f"certificates have expired: {names}", _clock_warning(), fixes=todo, hosts=(host,)
    )


def _external_ca_fixes(host: str, *, stops_etcd: bool) -> Fixes:
    """Return how to get the CSRs for an external CA. The agents send them to a leader, and an election needs etcd."""
    sign = fixes.by_hand("once a coordinator leads, `kfctl doctor` shows how to sign the CSRs with your external CA")
    if not stops_etcd or not coordinator_setup.is_replica():
        return (sign,)
    when = "if no coordinator leads although all control-plane hosts run"
    return (fixes.kfctl("coordinator", "take-over", when=when, host=host), sign)


def _has_expired(wanted: Certificate) -> bool:
    """Return whether a certificate's file has expired. One that cannot be read, or is inside a kubeconfig, has not."""
    if wanted.path is None:
        return False
    try:
        return identity.not_after(files.text_or_empty(wanted.path)) <= time.time()
    except KubefortError:
        return False
