"""The tasks with which `benchmarks.tasks` compares pydantic models and plain JSON.

They are not in the worker's script, because a model in `__main__` would have another name than the
sender's. The receiver of such a model also checks its classes.
"""

from typing import Any

from pydantic import BaseModel

from dss.client import Task, Worker


class Order(BaseModel):
    order: int
    customer: str
    note: str | None = None


def echoing_tasks(worker: Worker) -> tuple[Task[[Any], Any], Task[[Order], Any]]:
    """Register two tasks that return their argument: plain JSON, and a model."""

    @worker.task("echo_json", result_ttl=3_600)
    async def echo_json(order: Any) -> Any:
        return order

    @worker.task("echo_model", result_ttl=3_600)
    async def echo_model(order: Order) -> Order:
        return order

    return echo_json, echo_model
