"""Converts tools and tool calls from the forms that files have to the form that ``transformers`` gives to chat templates.

A tool is ``{"type": "function", "function": {"name": …, "parameters": …}}``. A call looks the same, with ``arguments`` in place
of ``parameters``. The arguments are an object, or the file's own string if that is not the JSON of an object.
"""

import json
import re
from datetime import date
from typing import Any, TypeAlias

from disttrain.tasks.data.cells import Cells, is_blank, json_or_itself

Call: TypeAlias = dict[str, Any]
ARGUMENT_KEYS = ("arguments", "parameters", "args", "input")
CALL_FORM = 'a call such as {"name": "tide", "arguments": {"town": "Hull"}}'
MAY_BE_NULL = ("default", "const")
"""The keys of a JSON schema for which null is a value."""


def tools_in(cells: Cells, holder: dict[str, Any] | None = None) -> list[Any]:
    """Returns the tools that a row offers, in its own columns or in an object such as OpenAI's ``input``."""
    written = cells.parsed("tools", (holder or {}).get("tools") or cells.get("tools"))
    if not written:  # OpenAI's older name, which may also be a column about something else
        older = json_or_itself(cells.row.get("functions"))
        if isinstance(older, list) and all(isinstance(each, dict) and "name" in each for each in older):
            written = json_or_itself(cells.get("functions"))
    tools = [cells.parsed("a tool", tool) for tool in _listed(written or [])]
    if not all(isinstance(tool, dict) for tool in tools):
        raise cells.wrong("tools", "a list of JSON schemas", written)
    return [_tool(cells, tool) for tool in tools]


def _tool(cells: Cells, written: dict[str, Any]) -> dict[str, Any]:
    tool = _without_nulls(written, keep=() if cells.row.pads_objects else MAY_BE_NULL)
    if not isinstance(tool.get("function"), dict):
        if "name" not in tool:  # one that is built into a model
            return tool
        tool = {"function": {key: value for key, value in tool.items() if (key, value) != ("type", "function")}}
    function = {"parameters" if key == "input_schema" else key: value for key, value in tool["function"].items()}
    if "parameters" in function:
        function["parameters"] = json_or_itself(function["parameters"])
    return _typed(tool | {"function": function})


def calls_in(cells: Cells, column: str, written: Any) -> list[Call]:
    """Returns the calls of a turn, which has one or a list of them, perhaps as a text of JSON."""
    what = f"a tool call in {column}"
    return [_call(cells, what, cells.parsed(what, call)) for call in _listed(cells.parsed(what, written) or [])]


def split_calls(text: str) -> tuple[str, list[str]]:
    """Divides the text of a turn of the role ``function_call`` into what the assistant says, and the JSON of its calls."""
    if not isinstance(json_or_itself(text), str):
        return "", [text]
    tagged = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)
    if calls := tagged.findall(text):
        return tagged.sub("", text).strip(), calls
    thought, end, call = text.rpartition("</think>")
    return thought + end, [call]


def _call(cells: Cells, what: str, written: Any) -> Call:
    if not isinstance(written, dict):
        raise cells.wrong(what, CALL_FORM, written)
    call = {key: value for key, value in written.items() if value is not None}
    function = json_or_itself(call.get("function"))
    if not isinstance(function, dict):
        function = call
        call = {"id": call["id"]} if "id" in call else {}
    if not isinstance(function.get("name"), str) or is_blank(function["name"]):
        raise cells.wrong(what, CALL_FORM, written)
    given: Any = next((function[key] for key in ARGUMENT_KEYS if not is_blank(function.get(key))), {})
    read = {"name": function["name"], "arguments": _arguments(cells, what, given)}
    others = {key: value for key, value in function.items() if value is not None and key not in ("id", "type", *ARGUMENT_KEYS)}
    return _typed(call | {"function": read | others})


def _arguments(cells: Cells, what: str, written: Any) -> dict[str, Any] | str:
    if isinstance(written, str):
        parsed = json_or_itself(json_or_itself(written))  # some files have encoded them twice
        return parsed or {} if isinstance(parsed, dict | None) else written
    if isinstance(written, list) and all(isinstance(item, tuple) for item in written):  # a map of Arrow
        return dict(written)
    if not isinstance(written, dict):
        raise cells.wrong(f"the arguments of {what}", "an object, or its JSON as a text", written)
    return _unpadded(cells, written) if cells.row.pads_objects else written


def _unpadded(cells: Cells, arguments: dict[str, Any]) -> dict[str, Any]:
    """Converts arguments from Parquet or Arrow to JSON values, without nulls. Arrow turns a string into a date if it can."""

    def as_text(value: Any) -> str:
        cells.note("read with a text for an argument that is stored as a date, or as another type that JSON lacks")
        return value.isoformat().removesuffix("T00:00:00") if isinstance(value, date) else str(value)

    if (filled := _without_nulls(arguments)) != arguments:
        cells.note("read without null arguments, which Parquet and Arrow also write for missing ones")
    return dict(json.loads(json.dumps(filled, default=as_text)))


def fit_arguments(cells: Cells, calls: list[Call], tools: list[Any]) -> None:
    """Repairs, in place, arguments that have passed through a table such as Parquet, as far as the tools' schemas allow.

    In a table, a call gains the arguments of all other tools as nulls, and 2 becomes 2.0 if another call has a fraction under
    that name. JSON that was exported from a table keeps these traces.
    """
    functions = (tool["function"] for tool in tools if isinstance(tool.get("function"), dict))
    schemas = {str(function.get("name")): function.get("parameters") or {} for function in functions}
    for function in (call["function"] for call in calls):
        own = _fitted_to_schema(function["arguments"], schemas.get(function["name"]))
        if own != function["arguments"]:
            cells.note("read without null arguments that their tool does not have")
        function["arguments"] = own


def _fitted_to_schema(value: Any, schema: Any) -> Any:
    if not isinstance(schema, dict):
        return value
    if isinstance(value, float) and value.is_integer() and schema.get("type") == "integer":
        return int(value)
    if isinstance(value, list):
        return [_fitted_to_schema(item, schema.get("items")) for item in value]
    known = schema.get("properties", schema)  # some files list the arguments without this level
    if not isinstance(value, dict) or not isinstance(known, dict):
        return value
    return {key: _fitted_to_schema(item, known.get(key)) for key, item in value.items() if item is not None or key in known}


def _without_nulls(value: Any, keep: tuple[str, ...] = ()) -> Any:
    if isinstance(value, list):
        return [_without_nulls(item, keep) for item in value]
    if isinstance(value, dict):
        return {key: _without_nulls(item, keep) for key, item in value.items() if item is not None or key in keep}
    return value


def _typed(entry: dict[str, Any]) -> dict[str, Any]:
    return entry if "type" in entry else {"type": "function"} | entry


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
