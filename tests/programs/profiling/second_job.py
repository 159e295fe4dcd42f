"""A job beside a trial, which reads, writes and locks the same files, and knows what each must hold.

The trial's program calls `use_the_shared_files`. It imports this module, which therefore needs only the standard library.
"""

import fcntl
import os
import random
import sqlite3
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

SHARED = Path("shared")
DATABASES = {"rollback.db": "delete", "ahead.db": "wal"}
TABLES = [f"new/{number}.csv" for number in range(40)]
"""Either of the two may make them."""
LOCKS = {"flock": fcntl.flock, "lockf": fcntl.lockf}
FAULT = "FAULT:"


def use_the_shared_files(draw):
    """Does one thing that a program might do to the files of the second job. It goes on after errors."""
    table, other = (SHARED / draw.choice([*TABLES, "results.csv"]) for _ in range(2))
    with suppress(OSError, sqlite3.Error):
        draw.choice([_write, _write, _write, _remove, _replace, _lock, _query, _insert])(draw, table, other)


def _write(draw, table, _):
    with table.open(draw.choice("wax")) as file:
        for _ in range(3):
            print("trial", file=file, flush=True)
            time.sleep(0.001)


def _remove(draw, table, _):
    table.unlink()


def _replace(draw, table, other):
    other.replace(table)


def _lock(draw, *_):
    kind = draw.choice(sorted(LOCKS))
    with (SHARED / f"{kind}.lock").open(draw.choice(["w", "a", "a+", "r+"])) as file:
        LOCKS[kind](file, fcntl.LOCK_EX | draw.choice([0, fcntl.LOCK_NB]))
        print(os.getpid(), file=file, flush=True)
        if (SHARED / f"inside {kind}").exists():
            print(FAULT, "the trial has a lock that the job holds", flush=True)


def _query(draw, *_):
    with closing(sqlite3.connect(SHARED / draw.choice(sorted(DATABASES)), timeout=0.01)) as database:
        database.execute("select count(*) from rows").fetchall()


def _insert(draw, *_):
    with closing(sqlite3.connect(SHARED / draw.choice(sorted(DATABASES)), timeout=0.01)) as database, database:
        database.execute("delete from rows")
        database.execute("insert into rows values ('trial')")


class SecondJob:
    """Also uses the ``older`` files, which must exist. It makes those of ``SHARED``."""

    def __init__(self, seed, older):
        self._draw = random.Random(seed)
        (SHARED / "new").mkdir(parents=True)
        for name in ("results.csv", *(f"{kind}.lock" for kind in LOCKS)):
            (SHARED / name).write_text("older\n")
        self._contents = {path: path.read_bytes() for path in (*older, *SHARED.glob("*.*"))}
        self._written = [SHARED / "results.csv", *self._draw.sample(older, len(older) // 3)]
        self._lines = []
        self._rows = {name: [] for name in DATABASES}
        for name, mode in DATABASES.items():
            with closing(sqlite3.connect(SHARED / name)) as database:
                database.executescript(f"pragma journal_mode={mode}; create table rows (text)")
        self._errors = []
        self.num_actions = 0

    @contextmanager
    def running(self):
        """Context in which the job works. At its end, nothing may be lost."""
        has_ended = threading.Event()
        thread = threading.Thread(target=self._work, args=(has_ended,))
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
        if self._errors:
            raise self._errors[0]
        self._check()

    def _work(self, has_ended):
        actions = [self._read] * 4 + [self._append, self._rewrite, self._add_a_line, self._lock, self._commit]
        try:
            while not has_ended.wait(0.002):
                self.num_actions += 1
                self._draw.choice(actions)(f"job {self.num_actions}\n".encode())
        except Exception as error:
            self._errors.append(error)

    def _read(self, _):
        path = self._draw.choice(list(self._contents))
        assert path.read_bytes() == self._contents[path], path

    def _append(self, line):
        path = self._draw.choice(self._written)
        with path.open("ab") as file:
            file.write(line)
        for each in self._contents:
            self._contents[each] += line if each.samefile(path) else b""

    def _rewrite(self, line):
        path = self._draw.choice(self._written)
        (SHARED / "next").write_bytes(line)
        (SHARED / "next").replace(path)
        self._contents[path] = line

    def _add_a_line(self, line):
        """Prefers the tables that the trial has made."""
        made = [each for each in TABLES if (SHARED / each).exists()]
        if made and self._draw.random() < 0.3:
            with (SHARED / self._draw.choice(made)).open("ab") as file:
                file.write(line)
            self._lines.append(line)

    def _lock(self, _):
        kind = self._draw.choice(sorted(LOCKS))
        with (SHARED / f"{kind}.lock").open("a") as file, suppress(BlockingIOError):
            LOCKS[kind](file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            (SHARED / f"inside {kind}").touch()
            time.sleep(0.005)
            (SHARED / f"inside {kind}").unlink()

    def _commit(self, line):
        name = self._draw.choice(sorted(DATABASES))
        with closing(sqlite3.connect(SHARED / name, timeout=60)) as database, database:
            database.execute("pragma synchronous=off")
            database.execute("insert into rows values (?)", [line])
        self._rows[name].append((line,))

    def _check(self):
        assert {path: path.read_bytes() for path in self._contents} == self._contents
        lines = {line for path in (SHARED / "new").iterdir() for line in path.read_bytes().splitlines(keepends=True)}
        assert lines >= set(self._lines)
        for name, rows in self._rows.items():
            with closing(sqlite3.connect(SHARED / name)) as database:
                assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
                assert database.execute("select * from rows").fetchall() == rows
