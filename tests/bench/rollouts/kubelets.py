"""Simulated kubelets. They report nodes and pods as real ones do, and a container starts or stops in about a second."""

import asyncio
import contextlib
import time
import uuid
from collections.abc import Coroutine
from typing import Any

from tests.bench.rollouts.api import STRATEGIC, Api, ApiError, Object, path_of
from tests.bench.rollouts.manifests import BEHAVIOR, FINISHES_AFTER, HOSTNAME
from tests.bench.rollouts.scenario import CRASH_AFTER_S, OLD_VERSION, Fault

PORT = 10250
START_S = 0.8
STOP_S = 0.8
BACK_OFF_S = (0.0, 1.0, 2.0, 4.0)
"""The delay before each restart of a container that crashes. A real kubelet waits 0, 10, 20 and 40 seconds."""
BOOT_CRASHES = 2


def timestamp() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


async def answer_health_check(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer the API server as a kubelet's /healthz does."""
    with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
        await writer.drain()


class Kubelets:
    """The kubelets of all nodes.

    Attributes:
        fault: What makes new containers fail.
        slow_starts: Pod name → the seconds that the next pod of this name needs to become ready.
    """

    def __init__(self, api: Api, tasks: asyncio.TaskGroup) -> None:
        self.api = api
        self.tasks = tasks
        self.nodes: dict[str, Kubelet] = {}
        self.fault: Fault | None = None
        self.slow_starts: dict[str, float] = {}

    def observe(self, pod: Object, is_gone: bool) -> None:
        """Pass a change of a pod to the kubelet of its node."""
        kubelet = self.nodes.get(pod["spec"].get("nodeName", ""))
        if kubelet is not None:
            kubelet.observe(pod, is_gone)


class Kubelet:
    """One node. `is_changed` says whether it runs the new version, or has rebooted.

    While `starts_pods` is clear, new pods wait. `sandbox_error` is what the kubelet then says about them, if anything.
    """

    def __init__(self, kubelets: Kubelets, name: str, address: str) -> None:
        self.kubelets = kubelets
        self.name = name
        self.address = address
        self.version = OLD_VERSION
        self.boot_id = str(uuid.uuid4())
        self.is_changed = False
        self.is_up = asyncio.Event()
        self.is_up.set()
        self.starts_pods = asyncio.Event()
        self.starts_pods.set()
        self.sandbox_error: str | None = None
        self._workers: dict[str, PodWorker] = {}
        self._addresses = 0
        self._ready_since = timestamp()

    async def register(self, own_labels: dict[str, str]) -> None:
        labels = {HOSTNAME: self.name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
        metadata = {"name": self.name, "labels": labels | own_labels}
        self.kubelets.nodes[self.name] = self
        await self.kubelets.api.create({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
        await self.report()

    async def report(self) -> None:
        ready = {
            "type": "Ready",
            "status": "True",
            "reason": "KubeletReady",
            "message": "kubelet is posting ready status",
        }
        if not self.is_up.is_set():
            ready = {
                "type": "Ready",
                "status": "False",
                "reason": "KubeletNotReady",
                "message": "node is shutting down",
            }
        resources = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        status = {
            "conditions": [{**ready, "lastHeartbeatTime": timestamp(), "lastTransitionTime": self._ready_since}],
            "capacity": resources,
            "allocatable": resources,
            "addresses": [{"type": "InternalIP", "address": self.address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": PORT}},
            "nodeInfo": {
                "kubeletVersion": self.version,
                "bootID": self.boot_id,
                "containerRuntimeVersion": "containerd://2.1.4",
            },
        }
        path = path_of("v1", "Node", name=self.name) + "/status"
        await self.kubelets.api.request("PATCH", path, {"status": status}, STRATEGIC)

    async def shut_down(self) -> None:
        self.is_up.clear()
        self._ready_since = timestamp()
        for worker in self._workers.values():
            worker.interrupt()
        await self.report()

    async def boot(self) -> None:
        self.boot_id = str(uuid.uuid4())
        self._ready_since = timestamp()
        self.is_up.set()
        await self.report()

    def pod_address(self) -> str:
        self._addresses += 1
        return f"10.244.{self.address.rpartition('.')[2]}.{self._addresses % 250 + 2}"

    def observe(self, pod: Object, is_gone: bool) -> None:
        uid = pod["metadata"]["uid"]
        if is_gone:
            if uid in self._workers:
                self._workers.pop(uid).cancel()
            return
        if uid not in self._workers:
            self._workers[uid] = PodWorker(self, pod)
        self._workers[uid].observe(pod)


class PodWorker:
    """Runs one pod. All its containers share one state."""

    def __init__(self, kubelet: Kubelet, pod: Object) -> None:
        self._kubelet = kubelet
        self._api = kubelet.kubelets.api
        self._pod = pod
        self._path = path_of("v1", "Pod", pod["metadata"]["namespace"], pod["metadata"]["name"])
        self._annotations = pod["metadata"].get("annotations", {})
        self._start_s = kubelet.kubelets.slow_starts.pop(pod["metadata"]["name"], 0.0)
        self._address = kubelet.pod_address()
        self._start_time = timestamp()
        self._phase = "Pending"
        self._state: Object = {"waiting": {"reason": "ContainerCreating"}}
        self._last_state: Object = {}
        self._starts = 0
        self._is_ready = False
        self._ready_changed = self._start_time
        self._is_terminating = False
        self._publishing = asyncio.Lock()
        self._task = kubelet.kubelets.tasks.create_task(self._run(after_boot=False))

    def observe(self, pod: Object) -> None:
        if "deletionTimestamp" in pod["metadata"] and not self._is_terminating:
            self._is_terminating = True
            self._switch_to(self._terminate())
        conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", ())}
        if self._is_ready and conditions.get("Ready") == "False" and not self._publishing.locked():
            # The node controller marks the pods of a node that was not ready, sometimes after the node is back.
            self._kubelet.kubelets.tasks.create_task(self._publish())

    def cancel(self) -> None:
        self._task.cancel()

    def interrupt(self) -> None:
        """End the containers for a shutdown. They start again after the boot."""
        if not self._is_terminating and self._phase not in ("Succeeded", "Failed"):
            self._switch_to(self._reboot())

    def _switch_to(self, work: Coroutine[Any, Any, None]) -> None:
        self._task.cancel()
        self._task = self._kubelet.kubelets.tasks.create_task(work)

    def _behavior(self) -> str:
        fault = self._kubelet.kubelets.fault
        is_victim = fault is not None and self._pod["metadata"].get("labels", {}).get("app") in fault.victims
        if fault and is_victim and (fault.cause == "configuration" or self._kubelet.is_changed):
            return fault.behavior
        return str(self._annotations.get(BEHAVIOR, "serve"))

    async def _run(self, *, after_boot: bool) -> None:
        await self._kubelet.is_up.wait()
        if self._kubelet.sandbox_error:
            self._state = {"waiting": {"reason": "ContainerCreating", "message": self._kubelet.sandbox_error}}
        await self._publish()
        await self._kubelet.starts_pods.wait()
        await asyncio.sleep(START_S)
        crashes = 0
        while True:
            behavior = self._behavior()
            if behavior == "crash-at-boot":
                behavior = "crash-at-once" if after_boot and crashes < BOOT_CRASHES else "serve"
            await self._start_container(becomes_ready=behavior in ("serve", "crash-soon"))
            if FINISHES_AFTER in self._annotations:
                await asyncio.sleep(float(self._annotations[FINISHES_AFTER]))
                await self._finish("Succeeded", 0, "Completed")
                return
            if behavior in ("serve", "never-ready"):
                return
            await asyncio.sleep(CRASH_AFTER_S if behavior == "crash-soon" else 0.3)
            await self._crash(BACK_OFF_S[min(crashes, len(BACK_OFF_S) - 1)])
            crashes += 1

    async def _start_container(self, *, becomes_ready: bool) -> None:
        if "terminated" in self._state:
            self._last_state = self._state
        self._starts += 1
        self._phase = "Running"
        self._state = {"running": {"startedAt": timestamp()}}
        if self._start_s:
            await self._publish()
            await asyncio.sleep(self._start_s)
        self._set_ready(becomes_ready)
        await self._publish()

    async def _crash(self, back_off_s: float) -> None:
        self._exit(1, "Error")
        await self._publish()
        await asyncio.sleep(0.3)
        if back_off_s:
            self._last_state = self._state
            message = f"back-off {back_off_s:.0f}s restarting failed container"
            self._state = {"waiting": {"reason": "CrashLoopBackOff", "message": message}}
            await self._publish()
            await asyncio.sleep(back_off_s)

    async def _reboot(self) -> None:
        if self._starts and self._pod["spec"]["restartPolicy"] == "Never":
            await self._finish("Failed", 255, "Unknown")
            return
        self._exit(255, "Unknown")
        await self._publish()
        await self._run(after_boot=True)

    async def _terminate(self) -> None:
        await self._kubelet.is_up.wait()
        if self._phase not in ("Succeeded", "Failed"):
            await asyncio.sleep(STOP_S)
            await self._finish("Failed", 143, "Error")
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._pod["metadata"]["uid"]}}
        await self._send("DELETE", self._path, options, "application/json")

    async def _finish(self, phase: str, code: int, reason: str) -> None:
        self._phase = phase
        self._exit(code, reason)
        await self._publish()

    def _exit(self, code: int, reason: str) -> None:
        self._set_ready(False)
        if "running" in self._state:
            started_at = self._state["running"]["startedAt"]
            ended = {"exitCode": code, "reason": reason, "startedAt": started_at, "finishedAt": timestamp()}
            self._state = {"terminated": ended}

    def _set_ready(self, is_ready: bool) -> None:
        if is_ready != self._is_ready:
            self._is_ready = is_ready
            self._ready_changed = timestamp()

    def _status(self) -> Object:
        ready = {"status": "True", "lastTransitionTime": self._ready_changed, "reason": None}
        if not self._is_ready:
            ready["status"] = "False"
            ready["reason"] = "PodCompleted" if self._phase == "Succeeded" else "ContainersNotReady"
        state = {
            "ready": self._is_ready,
            "started": "running" in self._state,
            "restartCount": max(0, self._starts - 1),
            "state": self._state,
            "lastState": self._last_state,
            "imageID": "",
        }
        containers = self._pod["spec"]["containers"]
        return {
            "phase": self._phase,
            "startTime": self._start_time,
            "hostIP": self._kubelet.address,
            "podIP": self._address,
            "podIPs": [{"ip": self._address}],
            "conditions": [
                {"type": "Initialized", "status": "True", "lastTransitionTime": self._start_time},
                {"type": "ContainersReady", **ready},
                {"type": "Ready", **ready},
            ],
            "containerStatuses": [{"name": item["name"], "image": item["image"], **state} for item in containers],
        }

    async def _publish(self) -> None:
        """Report the status. The request outlives a cancelled caller, so that no older status can overtake it."""
        await asyncio.shield(self._kubelet.kubelets.tasks.create_task(self._patch_status()))

    async def _patch_status(self) -> None:
        async with self._publishing:
            patch = {"metadata": {"uid": self._pod["metadata"]["uid"]}, "status": self._status()}
            await self._send("PATCH", f"{self._path}/status", patch, STRATEGIC)

    async def _send(self, method: str, path: str, body: Object, content_type: str) -> None:
        """Send a request about the pod, which may be gone, or replaced by another of the same name."""
        try:
            await self._api.request(method, path, body, content_type)
        except ApiError as error:
            is_replaced = error.code == 422 and "metadata.uid" in str(error)
            if error.code not in (404, 409) and not is_replaced:
                raise
