"""What operators type out of habit from kubectl, kubeadm, talosctl, k0s and systemctl, and what kfctl calls it.

`kfctl.cli.suggestions` reads these tables. Most guesses need no row: it also finds typos, plurals, words in another
order, and a command without its group. What kfctl itself used to accept is in `kubefort.migrations.removed_names`.
"""

SYNONYMS = {
    "list": ("ls", "get", "show", "describe", "inspect", "view", "print"),
    "delete": ("rm", "del", "remove", "destroy"),
    "create": ("add", "new", "generate", "save"),
    "node": ("no", "host", "machine", "worker"),
    "cert": ("certificate", "pki"),
    "cluster": ("kubernetes", "k8s"),
    "config": ("cfg", "configuration", "setting"),
    "operation": ("op", "ops", "rollout", "job"),
    "operator": ("user",),
    "status": ("health", "info", "cluster-info", "is-active"),
    "abort": ("cancel",),
    "resume": ("continue", "retry"),
    "rollback": ("undo", "downgrade", "revert"),
    "upgrade": ("update", "upgrade-k8s"),
    "defrag": ("defragment", "compact"),
    "validate": ("lint",),
    "log": ("journal", "dmesg"),
    "poweroff": ("halt",),
    "component": ("kubelet", "containerd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "haproxy"),
    "pod": (
        *("po", "deployment", "deploy", "daemonset", "ds", "statefulset", "sts", "svc", "namespace", "ns"),
        *("secret", "configmap", "cm", "pvc", "pv", "ingress", "exec", "top", "scale", "all"),
    ),
}
"""A word → the other words that mean the same. Nouns are singular."""

VERSION = "VERSION"
"""Stands for any version, such as v1.36, in the keys of COMMANDS."""

_UPGRADE = ("upgrade plan VERSION", "upgrade apply VERSION")
_ADD_HOST = ("token create", "join")
_STOP_HOST = ("node drain HOST", "node power off HOST")
_RESTART_HOST = ("node reboot HOST", "node power cycle HOST")
_REMOVE_MEMBER = ("etcd rebuild HOST", "node remove HOST")
_SNAPSHOT = ("etcd snapshot save", "backup FILE")
COMMANDS = {
    "node list": ("nodes", "nodes HOST -o json", "doctor HOST"),
    "node status": ("status HOST", "doctor HOST"),
    "node create": _ADD_HOST,
    "node join": _ADD_HOST,
    "node reset": ("node remove HOST", "reset"),
    "node restart": ("node reboot HOST", "restart COMPONENT --host HOST"),
    "node resume": ("node unpause HOST", "node uncordon HOST"),
    "node shutdown": _STOP_HOST,
    "node stop": _STOP_HOST,
    "node poweroff": _STOP_HOST,
    "node start": ("node power on HOST", "node uncordon HOST"),
    "node undrain": ("node uncordon HOST",),
    "node unfence": ("node power on HOST",),
    "node unlabel": ("node label HOST KEY-",),
    "node untaint": ("node taint HOST KEY-",),
    "node power reset": _RESTART_HOST,
    "node power restart": _RESTART_HOST,
    "node power reboot": _RESTART_HOST,
    "node replace": ("node remove HOST --replace-with NEW_HOST",),
    "node upgrade": (*_UPGRADE, "node reboot HOST --update"),
    "member": ("status", "nodes --role control-plane"),
    "leave": ("node remove HOST", "reset"),
    "install": ("init", "join"),
    "bootstrap": ("init",),
    "cluster create": ("init",),
    "cluster list": ("status", "config view"),
    "cluster delete": ("node remove HOST", "reset"),
    "start": ("node power on HOST", "init"),
    "stop": (*_STOP_HOST, "shutdown"),
    "poweroff": (*_STOP_HOST, "shutdown"),
    "reload": ("apply -f FILE", "restart COMPONENT"),
    "apply-config": ("apply -f FILE",),
    "diff": ("plan -f FILE",),
    "check": ("doctor", "config validate FILE"),
    "preflight": ("init --dry-run", "doctor"),
    "sysinfo": ("init --dry-run", "doctor"),
    "debug": ("doctor", "support-bundle"),
    "support": ("support-bundle",),
    "ui": ("dashboard",),
    "explain": ("config print-defaults", "config schema"),
    "airgap": ("bundle create",),
    "image": ("bundle create", "bundle list"),
    f"upgrade {VERSION}": _UPGRADE,
    "upgrade cluster": _UPGRADE,
    "upgrade check": ("upgrade plan",),
    "upgrade latest": ("upgrade plan",),
    "init phase": ("init", "init --dry-run"),
    "upgrade diff": ("upgrade plan VERSION",),
    "upgrade list": ("upgrade plan", "upgrade status"),
    "upgrade abort": ("operation abort", "upgrade rollback"),
    "upgrade pause": ("operation pause",),
    "upgrade resume": ("operation resume",),
    "operation status": ("operation list", "operation watch"),
    "operation history": ("operation list",),
    "operation rollback": ("upgrade rollback",),
    "operator delete": ("operator revoke NAME",),
    "token revoke": ("token delete ID",),
    "token invalidate": ("token delete ID",),
    "cert check-expiration": ("certs list",),
    "cert check": ("certs list",),
    "cert status": ("certs list",),
    "cert generate-csr": ("certs csr",),
    "rotate-ca": ("certs rotate ca",),
    "config check": ("config validate FILE",),
    "config create": ("config print-defaults",),
    "config init": ("config print-defaults",),
    "config default": ("config print-defaults",),
    "config gen": ("config print-defaults",),
    "config list": ("config view", "config print-defaults"),
    "config set": ("config edit",),
    "config diff": ("plan -f FILE",),
    "config image": ("bundle create", "bundle list"),
    "addon": ("config edit", "config view"),
    "addon delete": ("config edit",),
    "etcd status": ("status", "doctor"),
    "etcd member": ("status", "etcd rebuild HOST"),
    "etcd member-list": ("status",),
    "etcd alarm": ("doctor", "etcd defrag"),
    "etcd leave": _REMOVE_MEMBER,
    "etcd remove-member": _REMOVE_MEMBER,
    "etcd member delete": _REMOVE_MEMBER,
    "etcd restart": ("restart etcd",),
    "etcd backup": _SNAPSHOT,
    "etcd restore": ("restore --snapshot NAME",),
    "etcd snapshot restore": ("restore --snapshot NAME",),
    "etcd snapshot status": ("etcd snapshot list", "etcd snapshot verify NAME"),
    "snapshot restore": ("restore --snapshot NAME",),
    "vip list": ("vip status",),
    "backup create": ("backup FILE",),
    "backup list": ("etcd snapshot list",),
    "backup status": ("etcd snapshot list",),
    "backup delete": ("etcd snapshot delete NAME",),
    "backup restore": ("restore BACKUP",),
    "restore list": ("etcd snapshot list", "restore --dry-run"),
    "restart node": ("node reboot HOST",),
    "kubeconfig operator": ("kubeconfig --user NAME",),
    "kubeconfig admin": ("kubeconfig",),
    "kubeconfig list": ("kubeconfig",),
    "kubeconfig create": ("kubeconfig", "kubeconfig --user NAME"),
}
"""The first words of a guess, as the keys of SYNONYMS → the commands to name, the least destructive first.

The first two words match in either order.
"""

_USE_KUBECTL = "Use kubectl for pods and other Kubernetes objects. `kfctl kubeconfig` prints its configuration."
_CONTEXTS = (
    "Each file ~/.config/kubefort/NAME.json is a context. To choose one, pass --context NAME or set KUBEFORT_CONTEXT."
)
_RESTART = "To restart a component, run `kfctl restart COMPONENT --host HOST`."
_AGENT_RUNS_COMPONENTS = (
    f"The agent keeps the components running. {_RESTART} To stop one by hand, first run `kfctl node pause HOST`."
)
DELETE_ADVICE = f"To remove a host from the cluster, run `kfctl node remove HOST`. {_USE_KUBECTL}"
ADVICE = {
    "component start": _AGENT_RUNS_COMPONENTS,
    "component stop": _AGENT_RUNS_COMPONENTS,
    "etcd start": _AGENT_RUNS_COMPONENTS,
    "etcd stop": _AGENT_RUNS_COMPONENTS,
    "enable": _AGENT_RUNS_COMPONENTS,
    "disable": _AGENT_RUNS_COMPONENTS,
    "service": f"To check the components, run `kfctl status`. {_RESTART} For Kubernetes Services, use kubectl.",
    "uninstall": "To remove an add-on, run `kfctl config edit`. To remove a host from the cluster and delete its "
    "containers and pod data, run `kfctl node remove HOST`.",
    # `kubectl rollout undo deployment/web` must not lead to a rollback of Kubernetes.
    "operation rollback pod": _USE_KUBECTL,
    "operation restart pod": _USE_KUBECTL,
    "operation status pod": _USE_KUBECTL,
    "operation history pod": _USE_KUBECTL,
    "operation pause pod": _USE_KUBECTL,
    "operation resume pod": _USE_KUBECTL,
    "pod": _USE_KUBECTL,
    "pod list": _USE_KUBECTL,
    "pod create": _USE_KUBECTL,
    "pod delete": _USE_KUBECTL,
    "kubectl": _USE_KUBECTL,
    "context": _CONTEXTS,
    "context list": _CONTEXTS,
    "context delete": _CONTEXTS,
    "config context": _CONTEXTS,
    "config use-context": _CONTEXTS,
    "config get-context": _CONTEXTS,
    "config current-context": _CONTEXTS,
}
"""Like COMMANDS, for the guesses that no command of kfctl answers."""

EXTRA_ARGUMENTS = {
    "init": "To use a cluster.yaml, run `kfctl init --config FILE`.",
    "plan": "To preview a cluster.yaml, run `kfctl plan -f FILE`.",
    "kubeconfig": "The command prints the kubeconfig. To save it, run `kfctl kubeconfig > FILE`.",
    "logs": "To choose a host, run `kfctl logs COMPONENT --host HOST`.",
    "restart": "To choose a host, run `kfctl restart COMPONENT --host HOST`.",
    "reset": "This command cleans up the host that it runs on. For another host, run `kfctl node remove HOST`.",
    "shutdown": "This command stops the whole cluster. For one host, run `kfctl node power off HOST`.",
    "certs renew": "To renew all certificates, run `kfctl certs renew`. For one host, add --host HOST.",
}
"""A command → what to say if it gets more arguments than it takes."""

RENAMED_OPTIONS = {
    "--discovery-token-ca-cert-hash": ("--ca-cert-hash",),
    "--discovery-token": ("--token",),
    "--apiserver-advertise-address": ("--advertise-address",),
    "--node-ip": ("--advertise-address",),
    "--image-repository": ("--registry",),
    "--pod-cidr": ("--pod-network-cidr",),
    "--cluster-cidr": ("--pod-network-cidr",),
    "--version": ("--kubernetes-version",),
    "--single": ("--control-plane-workloads",),
    "--enable-worker": ("--control-plane-workloads",),
    "--control-plane": ("--role",),
    "--expiry": ("--ttl",),
    "--client-name": ("--user",),
    "--org": ("--group",),
    "--short": ("--client",),
    "--json": ("--output",),
    "--format": ("--output",),
    "--node": ("--host",),
    "--nodes": ("--host",),
    "-n": ("--tail", "--host"),
    "--lines": ("--tail",),
    "-w": ("--follow",),
    "--watch": ("--follow",),
    "--follow": ("--watch",),
    "--delete-local-data": ("--delete-emptydir-data",),
    "--force": ("--yes",),
}
"""Another tool's option → kfctl's options for the same purpose. The first that the command has is named."""

_NOT_NEEDED = "Omit this option: the command does that by default."
_USE_HOST_NAME = "A node gets the name of its host. To change that name, run `hostnamectl set-hostname NAME` first."
_VERSION = "To print the versions, run `kfctl version`."
_NO_CERTIFICATE_KEY = "Omit this option: the coordinator gives the certificates to each control-plane host that joins."
OPTION_ADVICE = {
    "-v": _VERSION,
    "-V": _VERSION,
    "init --control-plane-endpoint": "For a virtual IP that Kubefort manages, pass --vip ADDRESS. For your own load "
    "balancer or DNS name, set `endpoint` in a cluster.yaml, and run `kfctl init --config FILE`.",
    "init --apiserver-cert-extra-sans": "Set `certSans` in a cluster.yaml, and run `kfctl init --config FILE`.",
    "init --service-dns-domain": "Set `domain` in a cluster.yaml, and run `kfctl init --config FILE`.",
    "init --upload-certs": _NO_CERTIFICATE_KEY,
    "init --node-name": _USE_HOST_NAME,
    "init --token": "After the cluster is created, run `kfctl token create`.",
    "join --node-name": _USE_HOST_NAME,
    "join --certificate-key": _NO_CERTIFICATE_KEY,
    "join --control-plane": "The token sets the role. Create it with `kfctl token create --role control-plane`.",
    "join --role": "The token sets the role. Create it with `kfctl token create --role control-plane`.",
    "token create --print-join-command": "Omit this option: `kfctl token create` always prints the join command.",
    "join --discovery-token-unsafe-skip-ca-verification": "A host always verifies the coordinator. Pass "
    "--ca-cert-hash, as in the command that `kfctl token create` prints.",
    "reset -f": "To skip the confirmation prompt, pass --yes.",
    "logs -u": "Pass the component as an argument: `kfctl logs COMPONENT`.",
    "node drain --force": "To also evict pods that have no controller, pass --delete-unmanaged-pods.",
    "node drain --grace-period": "Each pod gets its own grace period. To limit the wait, pass --drain-timeout.",
    "node drain --ignore-daemonsets": _NOT_NEEDED,
    "node remove --ignore-daemonsets": _NOT_NEEDED,
    "node label --overwrite": _NOT_NEEDED,
    "node taint --overwrite": _NOT_NEEDED,
    "nodes --show-labels": "To see the labels, run `kubectl get nodes --show-labels`.",
    "nodes -w": "To follow the hosts, run `kfctl dashboard` or `kfctl events --follow`.",
    "nodes --watch": "To follow the hosts, run `kfctl dashboard` or `kfctl events --follow`.",
    "status -w": "To follow the cluster, run `kfctl dashboard` or `kfctl operation watch`.",
    "status --watch": "To follow the cluster, run `kfctl dashboard` or `kfctl operation watch`.",
    "upgrade --version": "To upgrade Kubernetes, run `kfctl upgrade apply VERSION`.",
    "upgrade --to": "To upgrade Kubernetes, run `kfctl upgrade apply VERSION`.",
}
"""A command and an option that it lacks → what to do instead."""

OUTPUT_ADVICE = "The default format already shows every column. For all fields, pass -o json; YAML parsers read it too."
KUBECONFIG_ADVICE = "kfctl does not use a kubeconfig. To choose a cluster, pass --context NAME or --kfctl-config FILE."
