"""Nodes of LangGraph's graphs as steps: `graph.add_node("search", once(search))`."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Collection, Coroutine
from dataclasses import replace
from typing import Any, Final, TypeVar, cast

from langchain_core.messages import BaseMessage
from langchain_core.runnables import Runnable, RunnableConfig, RunnableLambda
from langgraph.constants import START
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand
from langgraph.graph.state import CompiledStateGraph  # pyright: ignore[reportMissingTypeStubs]
from langgraph.types import Command, Interrupt

from flowfabric.contract.errors import Misuse
from flowfabric.langgraph.interrupts import Answers, question_in, raise_if_question
from flowfabric.langgraph.results import decode_result, encode_result, message_ids
from flowfabric.langgraph.running import place_of, state_for_tools, task_path
from flowfabric.worker.attempt import current_attempt
from flowfabric.worker.changed_steps import names_in
from flowfabric.worker.context import Context, SyncContext, current_context
from flowfabric.worker.input_digests import digest_input
from flowfabric.worker.replay.by_input import end_name, take_name
from flowfabric.worker.replay.failed_branches import CONTROL_FLOW
from flowfabric.worker.step_records import StepFailed

NodeT = TypeVar("NodeT", bound=Callable[..., Any] | Runnable[Any, Any])
GraphT = TypeVar("GraphT", bound=CompiledStateGraph[Any, Any, Any, Any])
APPROVALS: Final = "HumanInTheLoopMiddleware."
"""Begins the name of LangChain's node for approvals. It costs nothing, and stored runs have no step for it."""
CONTROL_FLOW.append(GraphBubbleUp)


def once(node: NodeT) -> NodeT:
    """Keep what a node returns: a graph that begins again after a crash or a wait gets it from there.

    The node is a function, async or plain, or anything else that LangGraph runs. Outside of tasks it works as before.
    """
    if isinstance(node, Runnable):
        runnable = cast("Runnable[Any, Any]", node)

        def call(state: Any, config: RunnableConfig) -> Any:
            return runnable.invoke(state, config)

        async def call_async(state: Any, config: RunnableConfig) -> Any:
            return await runnable.ainvoke(state, config)

        kept: Any = RunnableLambda(once(call), once(call_async), name=runnable.get_name())
        # LangGraph's cache tells the nodes of graphs apart by their functions.
        function: Any = getattr(runnable, "func", None)
        return cast("NodeT", functools.update_wrapper(kept, function, ("__module__", "__qualname__"), ()))
    if inspect.iscoroutinefunction(node) or inspect.iscoroutinefunction(type(node).__call__):
        return cast("NodeT", _async_node(node))
    return cast("NodeT", _plain_node(node))


def once_per_node(graph: GraphT, *, besides: str | Collection[str] = ()) -> GraphT:
    """Return a copy of a compiled graph with `once` around each node, as for an agent of LangChain's `create_agent`.

    `besides` names the nodes that cannot be steps, such as the ones that wait, also in subgraphs.
    """
    if not isinstance(cast("object", graph), CompiledStateGraph):
        raise Misuse(
            f"once_per_node takes a compiled StateGraph, not {type(graph).__name__}: call compile() first, "
            "or put `once` under each `@task` of an entrypoint"
        )
    left_out, seen = set(names_in(besides)), set[str]()

    def with_steps(each: Any) -> Any:
        seen.update(each.nodes)
        nodes = dict(each.nodes)
        for name, node in each.nodes.items():
            if name == START or name in left_out or name.startswith(APPROVALS):
                continue
            if isinstance(cast("object", node.bound), CompiledStateGraph):
                nodes[name] = node.copy({"bound": (inner := with_steps(node.bound)), "subgraphs": [inner]})
            else:
                nodes[name] = node.copy({"bound": once(node.bound)})
        return each.copy({"nodes": nodes})

    copied = with_steps(graph)
    if unknown := sorted(left_out - seen):
        raise Misuse(f"the graph has no node {unknown[0]!r}; it has: {', '.join(sorted(seen - {START}))}")
    return copied


def _async_node(node: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(node)
    async def run(*args: Any, **kwargs: Any) -> Any:
        ctx = current_context()
        if not isinstance(ctx, Context) or ctx.is_in_step:
            return await node(*args, **kwargs)

        async def keep() -> Any:
            before = inputs()  # the node may change its input
            try:
                with answers.count():
                    return encode_result(await node(*args, **kwargs), before)
            except GraphBubbleUp as signal:
                return encode_result(_result_in(signal), before)
            finally:
                if answers.taken:
                    await answers.store()

        inputs, name = _ids_on_demand(args), await _take_name(node, args)
        answers = Answers(name)
        try:
            with answers.replay():
                stored = await ctx.step(name, keep)
            return raise_if_question(decode_result(name, stored, inputs))
        except StepFailed as failed:
            failed.reraise()
        finally:
            end_name(name)

    return run


def _plain_node(node: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(node)
    def run(*args: Any, **kwargs: Any) -> Any:
        ctx = current_context()
        if ctx is None or ctx.is_in_step:
            return node(*args, **kwargs)
        if not isinstance(ctx, SyncContext):
            raise Misuse("an async task awaits its graph: await graph.ainvoke(...)")

        def keep() -> Any:
            before = inputs()
            try:
                with answers.count():
                    return encode_result(node(*args, **kwargs), before)
            except GraphBubbleUp as signal:
                return encode_result(_result_in(signal), before)
            finally:
                if answers.taken:
                    current_attempt().block_on(answers.store())

        inputs, name = _ids_on_demand(args), current_attempt().block_on(_take_name(node, args))
        answers = Answers(name)
        try:
            with answers.replay():
                stored = ctx.step(name, keep)
            return raise_if_question(decode_result(name, stored, inputs))
        except StepFailed as failed:
            failed.reraise()
        finally:
            end_name(name)

    return run


def _result_in(signal: GraphBubbleUp) -> Command[Any] | Interrupt:
    """Return the node's own interrupt, or a command that a graph inside of it has raised for the node's graph."""
    if isinstance(signal, GraphInterrupt):
        return question_in(signal)
    here = task_path()
    command: Any = next(iter(signal.args), None)
    if not isinstance(signal, ParentCommand) or command.graph not in (here, Command.PARENT):
        raise signal
    return replace(command, graph=None) if command.graph == here else command


def _ids_on_demand(args: tuple[Any, ...]) -> Callable[[], list[str | None]]:
    """Return a function for the ids of the input's messages. Most stored results need none, and the search is slow."""
    return functools.cache(lambda: message_ids(args[:1]) or message_ids(state_for_tools(args[:1])))


def _take_name(node: Callable[..., Any], args: tuple[Any, ...]) -> Coroutine[Any, Any, str]:
    """Name a node's step. Its input tells apart the copies of a graph that run side by side."""
    return take_name(place_of(node), digest_input(args[:1], _without_id), task_path())


def _without_id(value: Any) -> Any:
    """LangGraph draws new ids for messages at each start."""
    if not isinstance(value, BaseMessage):
        return value
    return [getattr(value, field, None) for field in ("type", "content", "tool_calls")]
