"""The access table: who may call each RPC. api/permissions.py raises the required role for some requests."""

from dataclasses import dataclass

from kubefort.model.access import OperatorRole
from kubefort.pki import identity


@dataclass(frozen=True)
class Access:
    """Who may call an RPC.

    Attributes:
        token: Anyone may call it without a client certificate, and the RPC checks a token.
        hosts: Agents may call it.
        role: The lowest role of an operator who may call it, or None if operators may not.
        audited: Calls go into the audit log. Unset it only if the RPC changes nothing and issues no credential.
        redacted: Responses to a host carry messages, which api/redaction.py filters. Those to operators always do.
        unconfirmed: Hosts from a backup may call it before root has confirmed them. Set it only if the RPC returns no
            secret, certificate or file.
    """

    token: bool = False
    hosts: bool = False
    role: OperatorRole | None = None
    audited: bool = True
    redacted: bool = False
    unconfirmed: bool = False

    @property
    def organizations(self) -> tuple[str, ...]:
        """The certificate organizations that may call the RPC."""
        organizations = []
        if self.hosts:
            organizations.append(identity.AGENTS)
        if self.role:
            organizations.append(identity.OPERATORS)
        return tuple(organizations)


ACCESS: dict[str, Access] = {
    "/kubefort.v1.EnrolmentService/Enrol": Access(token=True),
    "/kubefort.v1.FleetService/Connect": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/SignCertificate": Access(hosts=True),
    "/kubefort.v1.FleetService/FetchSecret": Access(hosts=True),
    "/kubefort.v1.FleetService/FetchArtifact": Access(hosts=True, audited=False),
    "/kubefort.v1.FleetService/Holding": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/ReportChecks": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/ReportHealth": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/ReportKeys": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/ReportProbe": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/AnnounceShutdown": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/SendLog": Access(hosts=True, audited=False, unconfirmed=True),
    "/kubefort.v1.FleetService/RenewIdentity": Access(hosts=True, role="viewer"),
    "/kubefort.v1.FleetService/GetTrust": Access(role="viewer", audited=False),
    "/kubefort.v1.FleetService/WatchOwnOperation": Access(hosts=True, audited=False, redacted=True, unconfirmed=True),
    "/kubefort.v1.ControlService/StartOperation": Access(role="operator"),
    "/kubefort.v1.ControlService/StartPlan": Access(role="operator"),
    "/kubefort.v1.ControlService/WatchOperation": Access(role="viewer", audited=False),
    "/kubefort.v1.ControlService/AbortOperation": Access(role="operator"),
    "/kubefort.v1.ControlService/ResumeOperation": Access(role="operator"),
    "/kubefort.v1.ControlService/ShutDownCluster": Access(role="admin"),
    "/kubefort.v1.ControlService/GetOverview": Access(role="viewer", audited=False),
    "/kubefort.v1.ControlService/GetEtcdStatus": Access(role="viewer", audited=False),
    "/kubefort.v1.ControlService/GetPower": Access(role="admin"),
    "/kubefort.v1.ControlService/WatchEvents": Access(role="viewer", audited=False),
    "/kubefort.v1.ControlService/ReadLog": Access(role="operator", audited=False),
    "/kubefort.v1.ControlService/CreateToken": Access(role="operator"),
    "/kubefort.v1.ControlService/ListTokens": Access(role="operator", audited=False),
    "/kubefort.v1.ControlService/DeleteToken": Access(role="operator"),
    "/kubefort.v1.ControlService/ListOperators": Access(role="viewer", audited=False),
    "/kubefort.v1.ControlService/CreateOperator": Access(role="admin"),
    "/kubefort.v1.ControlService/SetOperatorRole": Access(role="admin"),
    "/kubefort.v1.ControlService/ReadAudit": Access(role="admin", audited=False),
    "/kubefort.v1.ControlService/RevokeOperator": Access(role="admin"),
    "/kubefort.v1.ControlService/RevokeHost": Access(role="operator"),
    "/kubefort.v1.ControlService/PauseHost": Access(role="operator"),
    "/kubefort.v1.ControlService/IssueKubeconfig": Access(role="admin"),
    "/kubefort.v1.ControlService/GetClusterFile": Access(role="admin", audited=False),
    "/kubefort.v1.ControlService/CompareClusterFile": Access(role="viewer", audited=False),
    "/kubefort.v1.ControlService/StoreFile": Access(role="admin"),
    # The request that uses the upload is audited instead.
    "/kubefort.v1.ControlService/UploadFile": Access(role="admin", audited=False),
    "/kubefort.v1.ControlService/SaveBackup": Access(role="admin"),
    "/kubefort.v1.ControlService/RecordBackup": Access(role="admin"),
    "/kubefort.v1.ControlService/AddBundle": Access(role="admin"),
    "/kubefort.v1.ControlService/ListBundles": Access(role="viewer", audited=False),
}


def short_name(method: str) -> str:
    """Return the last part of an RPC's full name: "Connect" for "/kubefort.v1.FleetService/Connect"."""
    return method.rpartition("/")[2]
