"""The callers for Java and Go, which `run install all` builds."""
from collections.abc import Iterator

from servers import HOME


def compiled_callers() -> Iterator[list[object]]:
    """Yields the command of each caller that has been built."""
    if (HOME / "maven/callers/Caller.class").exists():
        yield ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{HOME}/maven:{HOME}/maven/lib/*", "callers.Caller"]
    else:
        print("SKIPPED the limiters for Java: they need Maven, and `run install all`")
    if (HOME / "go-caller").exists():
        yield [HOME / "go-caller"]
    else:
        print("SKIPPED the limiters for Go: they need Go, and `run install all`")
