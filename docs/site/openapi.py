"""Renders the admin API's OpenAPI document as two Markdown pages: its operations and its types."""

import json
import re

TYPES_PAGE = "openapi-types.md"

# A line in the description of an error response.
ERROR_CODE = re.compile(r"^- `(\w+)`: (.*)$", re.MULTILINE)

CONSTRAINTS = {
    "minLength": "at least {} characters",
    "maxLength": "at most {} characters",
    "minItems": "at least {} items",
    "maxItems": "at most {} items",
    "pattern": "matching `{}`",
    "default": "`{}` by default",
}

# A maximum of this size or more is that of the integer's type, and not a rule of the API.
LARGE = 2**31 - 1


def table(header, rows):
    def line(cells):
        return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |\n"

    return line(header) + line("---" for _ in header) + "".join(map(line, rows)) + "\n"


def type_of(schema):
    """Describes a schema in a few words, and links to the types that it names."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}]({TYPES_PAGE}#{name.lower()})"
    if variants := schema.get("oneOf") or schema.get("anyOf"):
        return " or ".join(map(type_of, variants))
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    kinds = schema.get("type", "any JSON")
    words = [" or ".join(kinds) if isinstance(kinds, list) else kinds]
    if "items" in schema:
        words[0] = words[0].replace("array", f"array of {type_of(schema['items'])}")
    if isinstance(schema.get("additionalProperties"), dict):
        words[0] = words[0].replace("object", f"map of {type_of(schema['additionalProperties'])}")
    if schema.get("minimum", 0) > 0:
        words.append(f"at least {schema['minimum']}")
    if schema.get("maximum", LARGE) < LARGE:
        words.append(f"at most {schema['maximum']}")
    for key, text in CONSTRAINTS.items():
        if key in schema:
            words.append(text.format(schema[key] if key == "pattern" else json.dumps(schema[key])))
    return ", ".join(words)


def description_of(schema):
    return schema.get("description", "")


def field_row(name, schema, description, *, required):
    return [f"`{name}`", type_of(schema) + ("" if required else " (optional)"), description]


def definition(schema):
    """Describes a schema in full."""
    if "allOf" in schema:
        parts = schema["allOf"]
        return "".join(f"Has the fields of {type_of(p)}.\n\n" if "$ref" in p else definition(p) for p in parts)
    text = ""
    if "properties" in schema:
        rows = [
            field_row(name, field, description_of(field), required=name in schema.get("required", []))
            for name, field in schema["properties"].items()
        ]
        text += table(["Field", "Type", "Description"], rows)
    if variants := schema.get("oneOf"):
        text += table(["Value", "Description"], [[type_of(variant), description_of(variant)] for variant in variants])
    return text or f"Type: {type_of(schema)}.\n\n"


def body_of(message):
    bodies = message.get("content", {}).items()
    return " or ".join(
        type_of(body.get("schema", {})) if kind == "application/json" else f"`{kind}`" for kind, body in bodies
    )


def operation_section(method, path, operation):
    text = f"### `{method.upper()} {path}`\n\n{operation['summary']}.\n\n{operation['description']}\n\n"
    if "parameters" in operation:
        rows = [
            field_row(p["name"], p["schema"], p.get("description", ""), required=p["required"])
            for p in operation["parameters"]
        ]
        text += table(["Parameter", "Type", "Description"], rows)
    if "requestBody" in operation:
        text += f"- **Request:** {body_of(operation['requestBody'])}\n"
    errors = []
    for status, response in operation["responses"].items():
        if ERROR_CODE.search(response["description"]):
            errors += [f"`{code}`" for code, _ in ERROR_CODE.findall(response["description"])]
        else:
            text += f"- **Response {status}:** {body_of(response) or 'no body'}\n"
    if errors:
        text += f"- **[Errors](#errors):** {', '.join(errors)}\n"
    return text + "\n"


def operations_page(document):
    sections = {tag["name"]: "" for tag in document["tags"]}
    errors = set()
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            sections[operation["tags"][0]] += operation_section(method, path, operation)
            for status, response in operation["responses"].items():
                errors.update((status, f"`{code}`", text) for code, text in ERROR_CODE.findall(response["description"]))

    text = f"# Admin API\n\n{document['info']['description']}\n\n"
    text += "This page is generated from the [OpenAPI document](openapi.json), which a host also serves.\n\n"
    for tag in document["tags"]:
        text += f"## {tag['name'].capitalize()}\n\n{tag['description']}\n\n{sections[tag['name']]}"
    text += "## Notifications\n\n" + operation_section("post", "URL", document["webhooks"]["notification"]["post"])
    return text + "## Errors\n\n" + table(["Status", "Code", "Meaning"], sorted(errors))


def types_page(document):
    text = "# Admin API types\n\nThese are the bodies and parameters of the [admin API](openapi.md).\n\n"
    for name, schema in document["components"]["schemas"].items():
        text += f"## {name}\n\n{schema.get('description', '')}\n\n{definition(schema)}"
    return text
