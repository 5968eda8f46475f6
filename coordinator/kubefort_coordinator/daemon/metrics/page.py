"""Render samples in the Prometheus text format, a batch at a time, so that no step is long or needs much memory."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric as Family

from kubefort_coordinator.daemon.metrics.catalog import Metric, Sample


@dataclass
class _Collector:
    family: Family

    def collect(self) -> Iterable[Family]:
        return (self.family,)


class Page:
    """A response in pieces. The format requires that the samples of a metric are adjacent, under one header."""

    def __init__(self) -> None:
        self._pieces: dict[Metric, list[bytes]] = {}

    def add(self, samples: Iterable[Sample]) -> Page:
        families: dict[Metric, CounterMetricFamily | GaugeMetricFamily] = {}
        for metric, value, labels in samples:
            if metric not in families:
                kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
                families[metric] = kind(metric.name, metric.help, labels=metric.labels)
            families[metric].add_metric(labels, value)
        for metric, family in families.items():
            text, pieces = generate_latest(_Collector(family)), self._pieces.setdefault(metric, [])
            pieces.append(text.split(b"\n", 2)[2] if pieces else text)  # without the lines HELP and TYPE
        return self

    def pieces(self) -> list[bytes]:
        return [piece for pieces in self._pieces.values() for piece in pieces]


def process() -> bytes:
    """Return the standard metrics of this process."""
    return generate_latest(ProcessCollector(registry=None))
