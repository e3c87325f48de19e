"""Prints the public API and the Spring properties of the Java modules, one name per line.

Usage: python3 java_names.py DIR, where DIR is a copy of clients/java that Maven has built.

A line that disappears means that a caller can break. Additions change no line, except for a new
abstract method, which breaks the classes that implement its type.
"""

import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

HEADER = re.compile(r"(?P<modifiers>[a-z ]*?) ?(?P<kind>class|interface) (?P<name>[\w.$]+)(?P<rest>.*) \{")
# The metadata omits properties that only conditions and binders read. This also matches the names of meters.
NAME_LITERAL = re.compile(r'"((?:tollkeeper|spring|management)\.[a-z.-]+|[a-z-]+-limiter)"')


@dataclass
class JavaType:
    modifiers: list[str]
    declaration: str
    supertypes: list[str]
    members: list[str]


def split_header(rest: str) -> tuple[str, list[str]]:
    """Splits what follows a type's name into its type parameters and its supertypes."""
    parts, depth = [""], 0
    for token in re.split(r"([<>,]| extends | implements )", rest):
        depth += {"<": 1, ">": -1}.get(token, 0)
        if depth == 0 and token in (",", " extends ", " implements "):
            parts.append("")
        else:
            parts[-1] += token
    return parts[0], [part.strip() for part in parts[1:]]


def read_types(class_files: list[Path]) -> dict[str, JavaType]:
    command = ["javap", "-protected", "-constants", *map(str, class_files)]
    types: dict[str, JavaType] = {}
    members: list[str] = []
    for line in subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines():
        if line.startswith(" "):
            members.append(line.strip().removesuffix(";").replace("synchronized ", ""))
        elif header := HEADER.fullmatch(line):
            parameters, supertypes = split_header(header["rest"])
            members = []
            declaration = f"{header['kind']} {header['name']}{parameters}"
            types[header["name"]] = JavaType(header["modifiers"].split(), declaration, supertypes, members)
    return types


def is_public(name: str, types: dict[str, JavaType]) -> bool:
    """Whether callers can name the type. Types from other libraries are public."""
    if name not in types:
        return True
    outer = name.rpartition("$")[0]
    return "public" in types[name].modifiers and (not outer or is_public(outer, types))


def raw_name(generic_name: str) -> str:
    return generic_name.partition("<")[0]


def ancestors(name: str, types: dict[str, JavaType]) -> list[str]:
    direct = types[name].supertypes if name in types else []
    return direct + [ancestor for supertype in direct for ancestor in ancestors(raw_name(supertype), types)]


def type_names(name: str, types: dict[str, JavaType]) -> list[str]:
    java_type = types[name]
    lines = [java_type.declaration]
    members = list(java_type.members)
    for ancestor in ancestors(name, types):
        base = raw_name(ancestor)
        if is_public(base, types):
            lines.append(f"{name} is a {ancestor}")
        else:
            members += [member for member in types[base].members if f" {base}(" not in member]
    lines += [f"{name}: {member}" for member in members]
    if "final" not in java_type.modifiers:
        abstract = sorted(member for member in members if " abstract " in member)
        lines.append(f"a subtype of {name} must implement only: {'; '.join(abstract)}")
    return lines


def property_names(module: Path) -> list[str]:
    lines = []
    for metadata in module.glob("target/classes/META-INF/spring-configuration-metadata.json"):
        for entry in json.loads(metadata.read_text("utf-8"))["properties"]:
            lines.append(f"name {entry['name']}")
            lines.append(f"property {entry['name']}: {entry.get('type')} = {entry.get('defaultValue')}")
    for source in module.glob("src/main/**/*.java"):
        code = re.sub(r"^\s*(/\*|\*|//).*", "", source.read_text("utf-8"), flags=re.MULTILINE)
        lines += [f"name {name}" for name in NAME_LITERAL.findall(code)]
    return lines


def main() -> None:
    top = Path(sys.argv[1])
    parent = ElementTree.parse(top / "pom.xml")
    modules = [top / str(module.text) for module in parent.findall("{*}modules/{*}module")]
    types = read_types([file for module in modules for file in module.glob("target/classes/**/*.class")])
    lines = [line for name in types if is_public(name, types) for line in type_names(name, types)]
    for module in modules:
        artifact = ElementTree.parse(module / "pom.xml").findtext("{*}artifactId")
        lines += [f"artifact {parent.findtext('{*}groupId')}:{artifact}", *property_names(module)]
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
