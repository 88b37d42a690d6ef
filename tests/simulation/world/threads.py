"""Threads as greenlets. A thread runs until it waits, so races between threads do not occur."""

import asyncio
from collections import deque
from concurrent import futures
from contextvars import copy_context

from greenlet import getcurrent, greenlet

from simulation.world.loop import chance, current_process, loop

_MAIN = getcurrent()


def _wake_delay():
    return chance.uniform(0.0001, 0.002)


class Event:
    def __init__(self):
        self._is_set = False
        self._wakers = []

    def is_set(self):
        return self._is_set

    def clear(self):
        self._is_set = False

    def set(self):
        self._is_set = True
        while self._wakers:
            self._wakers.pop()()

    def wait(self, timeout=None):
        thread = getcurrent()
        if self._is_set:
            return True
        if thread is _MAIN:
            assert timeout is not None, "the event loop would block for ever"
            loop.now += timeout
            return False
        context, timers = copy_context(), []

        def wake(delay=None):
            delay = _wake_delay() if delay is None else delay
            timers.append(loop.call_later(delay, thread.switch, context=context))

        if timeout is not None:
            wake(timeout)
        self._wakers.append(wake)
        _MAIN.switch()
        if wake in self._wakers:
            self._wakers.remove(wake)
        for timer in timers:
            timer.cancel()
        return self._is_set


def sleep(seconds):
    Event().wait(seconds)


class Thread:
    def __init__(self, target, args=(), name=None, daemon=None):
        self.name, self.daemon = name, daemon
        self._target, self._arguments = target, args
        self._has_ended = Event()
        self._greenlet = greenlet(self._run, _MAIN)
        self._greenlet.gr_context = copy_context()

    def start(self):
        current_process.get().threads[self._greenlet] = None
        loop.call_later(_wake_delay(), self._greenlet.switch)

    def join(self, timeout=None):
        # The loop cannot run the thread while it blocks here.
        while getcurrent() is _MAIN and not self._greenlet.dead:
            self._greenlet.switch()
        self._has_ended.wait(timeout)

    def _run(self):
        self._target(*self._arguments)
        self._has_ended.set()
        del current_process.get().threads[self._greenlet]


class SimpleQueue:
    def __init__(self):
        self._items, self._has_items = deque(), Event()

    def put(self, item):
        self._items.append(item)
        self._has_items.set()

    def get(self):
        while not self._items:
            self._has_items.clear()
            self._has_items.wait()
        return self._items.popleft()


class InlineExecutor(futures.Executor):
    """Works at once, since the offline tools block on their futures without an event loop."""

    def __init__(self, *_arguments, **_options):
        pass

    def submit(self, work, /, *arguments):
        future = futures.Future()
        _fulfil(future, work, arguments)
        return future


def run_in_executor(executor, work, *arguments):
    if executor is not None:
        return asyncio.wrap_future(executor.submit(work, *arguments))
    future = futures.Future()
    Thread(_fulfil, (future, work, arguments)).start()
    return asyncio.wrap_future(future)


def _fulfil(future, work, arguments):
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work(*arguments))
        except Exception as error:  # noqa: BLE001 - it belongs to the caller.
            future.set_exception(error)
