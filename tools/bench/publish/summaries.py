"""Reduces the tables that a benchmark prints to the summary that the manual shows."""

from collections.abc import Callable, Iterable

Row = dict[str, str]
Table = list[Row]


def parse(text: str) -> list[Table]:
    """Returns the Markdown tables in `text`, which empty lines separate."""
    tables = []
    for paragraph in text.split("\n\n"):
        if paragraph.startswith("|"):
            header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in paragraph.splitlines())
            tables.append([dict(zip(header, row, strict=True)) for row in rows])
    return tables


def render(table: Table) -> str:
    def line(cells: Iterable[str]) -> str:
        return "".join(f"| {cell} " if cell else "| " for cell in cells) + "|"

    def is_numeric(column: str) -> bool:
        return all(row[column][:1].isdigit() for row in table if row[column])

    rule = ("---:" if is_numeric(column) else "---" for column in table[0])
    return "\n".join([line(table[0]), line(rule), *(line(row.values()) for row in table)])


def select(row: Row, *columns: str) -> Row:
    return {column: row[column] for column in columns}


def group(table: Table, column: str) -> dict[str, Table]:
    """Returns the rows with each value of `column`, in the order of their first appearance."""
    groups: dict[str, Table] = {}
    for row in table:
        groups.setdefault(row[column], []).append(row)
    return groups


def value(cell: str) -> float:
    """Returns the number in a cell, in seconds if it is a duration."""
    units = (("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("", 1.0))
    return next(float(cell.removesuffix(unit)) * scale for unit, scale in units if cell.endswith(unit))


def largest(table: Table, column: str) -> str:
    """Returns the cell with the largest number. Durations may have different units."""
    return max((row[column] for row in table), key=value)


def throughput(tables: list[Table]) -> list[Table]:
    rates, latencies = tables[:2]
    by_workload = {row["Workload"]: row for row in latencies}

    def latency(row: Row, system: str) -> Row:
        return select(by_workload[row["Workload"]], f"{system} p50 / p99 / p99.9, ms")

    columns = ("Workload", "Kontiki ops/s", "etcd ops/s", "Ratio")
    return [[select(row, *columns) | latency(row, "Kontiki") | latency(row, "etcd") for row in rates]]


def measurements(tables: list[Table]) -> list[Table]:
    return [[select(row, "Workload", "Measurement", "Kontiki", "etcd") for table in tables for row in table]]


def failover(tables: list[Table]) -> list[Table]:
    return [[row for table in tables for row in table]]


def careless(tables: list[Table]) -> list[Table]:
    ours, theirs = tables
    by_load = {row["Concurrent load on etcd"]: row for row in theirs}

    def effect(row: Row) -> str:
        return " / ".join(filter(None, select(row, "p50", "p99", "Extra memory").values()))

    loads = ((row["Concurrent load on Kontiki"], row) for row in ours)
    return [[{"Concurrent load": load, "Kontiki": effect(row), "etcd": effect(by_load[load])} for load, row in loads]]


def archive(tables: list[Table]) -> list[Table]:
    (table,) = tables
    return [[select(row, "Enabled", "Puts/s", "Ratio within a round", "95% confidence interval") for row in table]]


def in_memory(tables: list[Table]) -> list[Table]:
    (table,) = tables
    if failed := [row["Library"] for row in table if row["Errors"] != "0"]:
        raise ValueError(f"commands failed in {failed}")

    def rates(rows: Table) -> Row:
        return {
            f"Callers: {row['Callers']}": f"{row['Commands/s']} ({row['Ratio']}), {row['CPU, µs']} µs" for row in rows
        }

    return [[{"Library": library} | rates(rows) for library, rows in group(table, "Library").items()]]


def durable(tables: list[Table]) -> list[Table]:
    (table,) = tables
    runs: dict[tuple[str, str, str], dict[str, Row]] = {}
    for row in table:
        runs.setdefault((row["Environment"], row["Bytes"], row["Load"]), {})[row["Library"]] = row
    summary = []
    for (environment, size, load), libraries in runs.items():
        rows = [libraries[name] for name in ("kontiki", "openraft-raft-log", "raft-rs-engine")]
        columns = ("Commands/s", "p50, µs", "p99, µs", "CPU, µs")
        figures = {name: " / ".join(row[name] for row in rows) for name in columns}
        ratio = select(libraries["kontiki"], "Ratio")
        summary.append({"Environment": environment, "Bytes": size, "Load": load} | ratio | figures)
    return [summary]


def database_writes(tables: list[Table]) -> list[Table]:
    (table,) = tables
    groups = group(table, "Callers").items()
    return [[{"Callers": callers} | {row["System"]: row["Writes/s"] for row in rows} for callers, rows in groups]]


def against_release(tables: list[Table]) -> list[Table]:
    """Keeps the median of this tree, and its ratio to the release."""
    (table,) = tables

    def medians(row: Row) -> Row:
        return {column: cell.partition(" (")[0] for column, cell in row.items() if column != "Release"}

    return [[medians(row) for row in table]]


def database_snapshots(tables: list[Table]) -> list[Table]:
    """The tables do not name their database, so this relies on the order of the page's commands."""
    databases = zip(("SQLite", "redb"), tables, strict=True)
    return [[{"Database": name} | {column: largest(rows, column) for column in rows[0]} for name, rows in databases]]


def large_states(tables: list[Table]) -> list[Table]:
    modes = group([row for table in tables for row in table], "Snapshot").items()
    columns = ("Duration", "Longest write", "Resident memory, MB")

    def worst(rows: Table) -> Row:
        rate = min(value(row["Writes"]) / value(row["Duration"]) for row in rows)
        # The durations have only two digits.
        return {column: largest(rows, column) for column in columns} | {"Writes/s": f"{round(rate, -2):.0f}"}

    return [[{"Snapshot": mode} | worst(rows) for mode, rows in modes]]


def many_groups(tables: list[Table]) -> list[Table]:
    idle, busy = tables
    return [
        [select(row, "Groups", "Memory per group", "CPU", "Creation", "Failover", "Catching up") for row in idle],
        [select(row, "Runtime", "Groups", "Callers", "Writes/s") for row in busy],
    ]


# By the name in the page's marker.
SUMMARIES: dict[str, Callable[[list[Table]], list[Table]]] = {
    "throughput": throughput,
    "measurements": measurements,
    "failover": failover,
    "careless": careless,
    "archive": archive,
    "in-memory": in_memory,
    "durable": durable,
    "database-writes": database_writes,
    "against-release": against_release,
    "database-snapshots": database_snapshots,
    "large-states": large_states,
    "many-groups": many_groups,
}
