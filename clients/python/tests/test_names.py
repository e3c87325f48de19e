"""Fails if a public name of the last release is gone.

`names/COMMIT.txt` has a line for each name, with a constant's value and a function's parameters. To
list a release, run this file with the release's package in PYTHONPATH.
"""

import ast
import dataclasses
import enum
import importlib
import inspect
import unittest
from pathlib import Path

# The documented modules that need no framework, and the module with the types that the clients return.
MODULES = ("tollkeeper", "tollkeeper.testing", "tollkeeper.answers")


def functions(owner, name):
    """The parameters of each overload of a function, or else of the function itself."""
    function = inspect.unwrap(getattr(owner, name))
    try:
        tree = ast.parse(Path(inspect.getsourcefile(function)).read_text("utf-8"))
    except OSError, TypeError:
        tree = ast.Module([], [])
    for part in function.__qualname__.split(".")[:-1]:
        tree = next((node for node in tree.body if getattr(node, "name", "") == part), ast.Module([], []))
    written = [node.args for node in tree.body if getattr(node, "name", "") == name]
    for args in written:
        names = [arg.arg for arg in args.args] + ["*"] * bool(args.vararg or args.kwonlyargs)
        yield names + [arg.arg for arg in args.kwonlyargs] + ["**"] * bool(args.kwarg)
    if not written:
        yield list(inspect.signature(function).parameters)


def signatures(path, owner, name):
    for parameters in functions(owner, name):
        yield f"{path}({', '.join(parameter for parameter in parameters if parameter not in ('self', 'cls'))})"


def members(path, kind):
    if issubclass(kind, enum.Enum):
        yield from (f"{path}.{member.name} = {member.value}" for member in kind)
        return
    if dataclasses.is_dataclass(kind):
        yield from (f"{path}.{field.name}" for field in dataclasses.fields(kind))
    for base in kind.__mro__:
        if not base.__module__.startswith("tollkeeper"):
            yield f"{path} is a {base.__name__}"
            continue
        nodes = ast.walk(ast.parse(inspect.getsource(base)))
        stored = [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
        names = {*vars(base), *(node.attr for node in stored if ast.unparse(node.value) == "self")}
        for name in names:
            if name in ("__init__", "__enter__", "__exit__", "__aenter__", "__aexit__") or name[0] != "_":
                is_function = inspect.isroutine(getattr(kind, name, None))
                yield from signatures(f"{path}.{name}", kind, name) if is_function else [f"{path}.{name}"]


def names_in(module):
    """What `from tollkeeper import *` gives, or what a submodule defines."""
    tree = ast.parse(inspect.getsource(module))
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
    imported = {alias.name.partition(".")[0] for node in imports for alias in node.names}
    for name in getattr(module, "__all__", vars(module).keys() - imported):
        path, value = f"{module.__name__}.{name}", getattr(module, name)
        if name.startswith("_"):
            continue
        yield path
        if inspect.isfunction(value):
            yield from signatures(path, module, name)
        elif isinstance(value, int):
            yield f"{path} = {value}"
        elif inspect.isclass(value) and value.__module__.startswith("tollkeeper"):
            yield from members(path, value)


def public_names():
    return {line for module in MODULES for line in names_in(importlib.import_module(module))}


class Names(unittest.TestCase):
    def test_no_name_of_the_last_release_is_gone(self):
        today = public_names()
        [release] = Path(__file__).parent.glob("names/*.txt")
        gone = [line for line in release.read_text("utf-8").splitlines() if not is_served(line, today)]
        self.assertEqual(gone, [])


def is_served(line, today):
    """A function may gain parameters at its end."""
    start = f"{line[:-1]}{'' if line.endswith('()') else ', '}"
    return line in today or (line.endswith(")") and any(name.startswith(start) for name in today))


if __name__ == "__main__":
    print(*sorted(public_names()), sep="\n")
