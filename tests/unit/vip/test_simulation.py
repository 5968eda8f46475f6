"""Simulate 2 to 5 routers that crash and freeze, on a network with loss, delay, duplicates, reordering and partitions.

The simulation uses only the state machine: it delivers advertisements and checks which routers are masters.
"""

import heapq
import itertools
import random
from dataclasses import dataclass, field

import pytest
from kubefort_agent.vip.machine import Action, Prepare, RouterSettings, Send, State, StateMachine

from tests.support.vip.machine import take

INTERVAL = 0.1
# At 30 % packet loss, the chance of losing this many advertisements in a row is below one in a billion.
MAX_DUAL_MASTER_S = 35 * INTERVAL
CONVERGENCE_S = 12 * INTERVAL


@dataclass
class Host:
    machine: StateMachine
    alive: bool = True
    frozen: bool = False
    queue: list[tuple[bytes, Send]] = field(default_factory=list)


class Simulation:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self.order = itertools.count()
        self.events: list[tuple[float, int, bytes, bytes, Send]] = []
        self.loss = self.delay = self.duplicates = 0.0
        self.partitions: set[tuple[bytes, bytes]] = set()
        self.hosts: dict[bytes, Host] = {}
        self.dual_since: dict[tuple[bytes, bytes], float] = {}
        self.had_no_master = False
        self.longest_dual_master = 0.0
        self.preempt, self.drain = self.random.random() < 0.5, self.random.random() < 0.5
        self.hold = self.random.choice((0.0, 5.0))
        for number in range(self.random.randint(2, 5)):
            self.boot(bytes((10, 0, 0, number + 1)))

    def boot(self, address: bytes) -> None:
        priority = 254 - (address[-1] - 1) * self.random.choice((0, 1))
        settings = RouterSettings(priority, address, INTERVAL, 3, self.preempt, 0.0, self.hold, self.drain)
        self.hosts[address] = Host(StateMachine(settings, healthy=self.random.random() < 0.7))
        self.hosts[address].machine.startup(self.now)

    def perform(self, source: bytes, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Prepare):
                heapq.heappush(self.events, (self.now + 0.01, next(self.order), source, b"", Send(0)))
            if not isinstance(action, Send):
                continue
            for target in self.hosts if action.to is None else [action.to]:
                lost = target == source or (source, target) in self.partitions or self.random.random() < self.loss
                for _ in range(0 if lost else 1 + (self.random.random() < self.duplicates)):
                    at = self.now + 0.0002 + self.random.random() * self.delay
                    heapq.heappush(self.events, (at, next(self.order), target, source, action))

    def step(self) -> None:
        """Process the next packet or timer, whichever is due first."""
        running = [(h.machine.deadline, a) for a, h in self.hosts.items() if h.alive and not h.frozen]
        timer = min(((at, a) for at, a in running if at is not None), default=(float("inf"), b""))
        self.steps += 1
        if self.events and self.events[0][0] <= timer[0]:
            at, _, target, source, sent = heapq.heappop(self.events)
            self.now = max(self.now, at)
            host = self.hosts[target]
            if host.frozen:
                host.queue.append((source, sent))
            elif host.alive:
                self.perform(target, self.deliver(host.machine, source, sent))
        elif timer[1]:
            self.now = max(self.now, timer[0])
            self.perform(timer[1], self.hosts[timer[1]].machine.timer(self.now))
        else:
            self.now += INTERVAL
        self.record_masters()

    def deliver(self, machine: StateMachine, source: bytes, sent: Send) -> list[Action]:
        """Deliver an advertisement. An empty `source` means instead that a Prepare action has finished."""
        if not source:
            return machine.prepared(self.now)
        machine.takeover_delay = 0.0 if machine.healthy and not machine.slow else None
        return machine.receive(self.now, source, sent.priority, INTERVAL, offer=sent.offer)

    def masters(self) -> list[bytes]:
        return [a for a, h in self.hosts.items() if h.alive and not h.frozen and h.machine.state is State.MASTER]

    def record_masters(self) -> None:
        masters = self.masters()
        self.had_no_master = self.had_no_master or not masters
        pairs = set(itertools.combinations(sorted(masters), 2))
        # Two fully partitioned routers cannot detect each other. check() verifies them after the partition heals.
        connected = {pair for pair in pairs if pair not in self.partitions or pair[::-1] not in self.partitions}
        self.dual_since = {pair: self.dual_since.get(pair, self.now) for pair in connected}
        for since in self.dual_since.values():
            self.longest_dual_master = max(self.longest_dual_master, self.now - since)

    def thaw(self, host: Host, address: bytes) -> None:
        host.frozen = False
        for source, sent in host.queue:
            self.perform(address, self.deliver(host.machine, source, sent))
        host.queue.clear()
        self.perform(address, host.machine.timer(self.now))

    def inject_fault(self) -> None:
        """Inject or clear one random fault."""
        address = self.random.choice(list(self.hosts))
        other = self.random.choice(list(self.hosts))
        host, machine = self.hosts[address], self.hosts[address].machine
        kind = self.random.randrange(10)
        if kind == 0:
            host.alive, host.frozen = False, False
            host.queue.clear()
        elif kind == 1 and not host.alive:
            self.boot(address)
        elif kind == 2 and host.alive:
            host.frozen = True
        elif kind == 3 and host.frozen:
            self.thaw(host, address)
        elif kind == 4:
            self.loss = self.random.choice((0.0, 0.1, 0.3))
        elif kind == 5:
            self.delay, self.duplicates = self.random.choice(((0.001, 0.0), (0.02, 0.1), (0.15, 0.3)))
        elif kind == 6 and address != other:
            self.partitions ^= {(address, other)}
        elif kind == 7:
            self.partitions.clear()
        elif host.alive and not host.frozen:
            acts = (
                lambda: machine.set_health(self.now, healthy=not machine.healthy),
                lambda: machine.set_health(self.now, healthy=True, slow=not machine.slow),
                lambda: machine.move(self.now, self.random.choice((None, other if other != address else None))),
                lambda: take(machine, self.now, 2.0),
            )
            self.perform(address, self.random.choice(acts)())

    def heal(self) -> None:
        self.partitions.clear()
        self.loss, self.delay, self.duplicates = 0.0, 0.001, 0.0
        for address, host in list(self.hosts.items()):
            if not host.alive:
                self.boot(address)
            elif host.frozen:
                self.thaw(host, address)

    def run(self, seconds: float, faults_per_second: float = 0.0) -> None:
        end = self.now + seconds
        next_fault = self.now
        while self.now < end:
            self.step()
            if faults_per_second and self.now >= next_fault:
                next_fault = self.now + self.random.expovariate(faults_per_second)
                self.inject_fault()


def check(steps: int, seed: int) -> None:
    done = 0
    while done < steps:
        seed += 1
        simulation = Simulation(seed)
        simulation.run(20.0, faults_per_second=2.0)
        context = f"seed {seed}, {len(simulation.hosts)} routers, preempt {simulation.preempt}"
        assert simulation.longest_dual_master <= MAX_DUAL_MASTER_S, context
        simulation.heal()
        simulation.run(CONVERGENCE_S)
        assert len(simulation.masters()) == 1, context
        simulation.longest_dual_master, simulation.dual_since, simulation.had_no_master = 0.0, {}, False
        simulation.run(10.0)
        assert simulation.longest_dual_master <= INTERVAL, context
        assert not simulation.had_no_master, context
        assert len(simulation.masters()) == 1, context
        done += simulation.steps


def test_routers_converge_on_one_master_under_random_faults() -> None:
    check(20_000, seed=0)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("quarter", range(4))
def test_routers_converge_on_one_master_over_a_million_steps(quarter: int) -> None:
    check(250_000, seed=1_000_000 * (quarter + 1))
