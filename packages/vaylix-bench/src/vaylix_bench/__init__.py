"""A load generator for Vaylix and Redis that reports throughput and latency."""

from vaylix_bench.load import run
from vaylix_bench.plan import Plan, Target, Workload
from vaylix_bench.report import Report

__all__ = ["Plan", "Report", "Target", "Workload", "run"]
