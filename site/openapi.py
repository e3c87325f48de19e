"""Generates the HTTP API reference from the OpenAPI file: an overview, a page for each tag, and the shared objects."""

import json
import re
from pathlib import Path
from typing import Any

from markup import escape, fenced, link_named_pages, relative

SPECIFICATION = "docs/openapi.json"
DIRECTORY = "docs/reference/http"
OVERVIEW = f"{DIRECTORY}/README.md"
METHODS = ("get", "post", "put", "patch", "delete")
CONSTRAINTS = {
    "minimum": "at least {}",
    "maximum": "at most {}",
    "minItems": "{} or more items",
    "maxItems": "at most {} items",
    "pattern": "matching `{}`",
    "default": "default `{}`",
}

Json = dict[str, Any]


def prose(node: Json) -> str:
    return escape(" ".join(node.get("description", "").split()), OVERVIEW)


def list_item(name: str, facts: str, node: Json) -> str:
    return f"- **`{name}`**: *{facts}.* {prose(node)}".rstrip()


def name_of(reference: Json) -> str:
    return str(reference["$ref"]).rpartition("/")[2]


def literal(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


class Reference:
    def __init__(self, document: Json) -> None:
        self.document = document
        self.objects: list[str] = []
        """The schemas that the pages link to."""
        self.errors: dict[str, set[str]] = {}
        """The shared responses that the pages link to, with their statuses."""

    def resolve(self, node: Json) -> Json:
        if "$ref" not in node:
            return node
        target = self.document
        for key in node["$ref"].split("/")[1:]:
            target = target[key]
        return self.resolve(target) | {key: value for key, value in node.items() if key != "$ref"}

    def inline(self, schema: Json) -> Json:
        """Resolves a reference to a part of another schema, which has no name to link to."""
        return schema if re.fullmatch(r"#/components/schemas/\w+", schema.get("$ref", "")) else self.resolve(schema)

    def type_name(self, schema: Json) -> str:
        schema = self.inline(schema)
        if "$ref" in schema:
            name = name_of(schema)
            if name not in self.objects:
                self.objects.append(name)
            return f"[{name}](objects.md#{name.lower()})"
        if "enum" in schema:
            return " or ".join(f"`{literal(value)}`" for value in schema["enum"])
        if "oneOf" in schema and "type" not in schema:
            return " or ".join(dict.fromkeys(self.inner_type(choice) for choice in schema["oneOf"]))
        types = schema.get("type", "any type")
        names = {}
        if "items" in schema:
            names["array"] = f"array of {self.inner_type(schema['items'])}"
        if isinstance(schema.get("additionalProperties"), dict):
            names["object"] = f"map of {self.inner_type(schema['additionalProperties'])}"
        alternatives = [names.get(name, name) for name in ([types] if isinstance(types, str) else types)]
        bounds = [text.format(literal(schema[key])) for key, text in CONSTRAINTS.items() if key in schema]
        return ", ".join([" or ".join(alternatives), *bounds])

    def inner_type(self, schema: Json) -> str:
        name = self.type_name(schema)
        return f"({name})" if " or " in name or ", " in name else name

    def fields(self, schema: Json, indent: str = "") -> list[str]:
        """Lists a schema's fields, with those of unnamed inner objects nested below them."""
        schema, lines = self.inline(schema), []
        for name, field in schema.get("properties", {}).items():
            required = ", required" if name in schema.get("required", []) else ""
            lines.append(indent + list_item(name, self.type_name(field) + required, self.inline(field)))
            lines += self.fields(field, indent + "  ")
        for inner in (schema.get("items"), schema.get("additionalProperties")):
            if isinstance(inner, dict):
                lines += [f"{indent}- Each item: {prose(inner)}"] if "description" in inner else []
                lines += self.fields(inner, indent)
        for choice in schema.get("oneOf", []):
            nested = self.fields(choice, indent + "  ")
            if nested or "description" in choice:
                lines += [f"{indent}- As {self.type_name(choice)}: {prose(choice)}", *nested]
        return lines

    def schema(self, schema: Json) -> list[str]:
        schema = self.resolve(schema)
        type_name = "" if "properties" in schema else f"Type: {self.type_name(schema)}."
        return [prose(schema), type_name, "\n".join(self.fields(schema))]

    def body(self, message: Json) -> list[str]:
        blocks = []
        for media_type, content in message.get("content", {}).items():
            if media_type != "application/json":
                blocks.append(f"The content type is `{media_type}`.")
            if "json" in media_type and "schema" in content:
                blocks += self.schema(content["schema"])
            examples = [example["value"] for example in content.get("examples", {}).values()]
            for example in [content["example"]] if "example" in content else examples:
                compact = json.dumps(example)
                blocks.append(fenced(compact if len(compact) <= 90 else json.dumps(example, indent=2), "json"))
        return blocks

    def access(self, item: Json, operation: Json) -> str:
        servers = operation.get("servers") or item.get("servers") or self.document["servers"]
        ports = " or ".join(f"`{server['description']}`" for server in servers)
        schemes = [scheme for choice in operation.get("security", []) for scheme in choice.items()]
        permissions = dict.fromkeys(" and ".join(f"`{name}`" for name in names) for _, names in schemes if names)
        text = f"Port: {ports}."
        if permissions:
            text += f" Permission: {' or '.join(permissions)}."
        if schemes:
            headers = dict.fromkeys(self.token_header(name) for name, _ in schemes)
            text += f" Token: {' or '.join(headers)}."
        return text

    def token_header(self, scheme: str) -> str:
        return f"`{self.document['components']['securitySchemes'][scheme].get('name', 'Authorization: Bearer')}`"

    def operation(self, route: str, item: Json, operation: Json) -> list[str]:
        blocks = [f"## `{route}`", escape(operation["summary"], OVERVIEW) + "."]
        blocks += [link_named_pages(operation.get("description", ""), OVERVIEW), self.access(item, operation)]
        parameters = []
        for parameter in map(self.resolve, item.get("parameters", []) + operation.get("parameters", [])):
            facts = [parameter["in"], self.type_name(parameter["schema"])] + ["required"] * parameter.get("required", 0)
            parameters.append(list_item(parameter["name"], ", ".join(facts), parameter))
        if parameters:
            blocks += ["**Parameters**", "\n".join(parameters)]
        if request := self.resolve(operation.get("requestBody", {})):
            blocks += ["**Request body**", prose(request), *self.body(request)]
        errors = []
        for status, response in operation["responses"].items():
            if "$ref" in response and status >= "400":
                self.errors.setdefault(name_of(response), set()).add(status)
                errors.append(f"[{status}](errors.md#{name_of(response).lower()})")
            else:
                blocks += [f"**Response {status}**", prose(self.resolve(response)), *self.body(self.resolve(response))]
        return blocks + ([f"**Errors:** {', '.join(errors)}"] if errors else [])

    def error_page(self) -> list[str]:
        blocks = ["# Error responses"]
        for name, statuses in sorted(self.errors.items(), key=lambda error: min(error[1])):
            response = self.document["components"]["responses"][name]
            blocks += [f"## {name}", f"Status {' or '.join(sorted(statuses))}. {prose(response)}"]
            for content in response.get("content", {}).values():
                blocks.append(f"Body: {self.type_name(content.get('schema', {}))}.")
        return blocks

    def object_page(self) -> list[str]:
        sections = {}
        # Describing an object appends the objects that it refers to.
        for name in self.objects:
            sections[name] = [f"## {name}", *self.schema(self.document["components"]["schemas"][name])]
        return ["# Shared objects", *(block for name in sorted(sections) for block in sections[name])]

    def pages(self) -> dict[str, list[str]]:
        pages: dict[str, list[str]] = {}
        tables: dict[str, str] = {}
        for path, item in self.document["paths"].items():
            for method in (method for method in METHODS if method in item):
                operation, route = item[method], f"{method.upper()} {path}"
                tag = operation["tags"][0]
                pages.setdefault(tag, [f"# HTTP API: {tag}"]).extend(self.operation(route, item, operation))
                anchor = re.sub(r"[^\w-]", "", route.lower().replace(" ", "-"))
                tables.setdefault(tag, f"### {tag.capitalize()}\n\n| Route | Purpose |\n| --- | --- |")
                tables[tag] += f"\n| [`{route}`]({tag}.md#{anchor}) | {escape(operation['summary'], OVERVIEW)} |"
        schemes = self.document["components"]["securitySchemes"]
        pages["README"] = [
            "# HTTP API",
            link_named_pages(self.document["info"]["description"], OVERVIEW),
            "## Tokens",
            "\n".join(f"- `{name}`, in {self.token_header(name)}: {prose(scheme)}" for name, scheme in schemes.items()),
            "## Routes",
            f"This reference is generated from the [OpenAPI file]({relative(SPECIFICATION, OVERVIEW)}).",
            *tables.values(),
            "The routes share their [error responses](errors.md) and some [objects](objects.md).",
        ]
        pages["errors"] = self.error_page()
        pages["objects"] = self.object_page()
        return pages


def api_pages(root: Path) -> dict[str, str]:
    pages = Reference(json.loads((root / SPECIFICATION).read_bytes())).pages()
    return {f"{DIRECTORY}/{name}.md": "\n\n".join(filter(None, blocks)) + "\n" for name, blocks in pages.items()}
