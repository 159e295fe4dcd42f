"""Tells a JSON value that is one row from one that holds many. `rows.py` decides by these how to divide a file."""

from typing import Any

ROLE_KEYS = {"role", "from"}
CONTENT_KEYS = {"content", "value", "parts", "tool_calls", "function_call"}
LINK_KEYS = {"parent_id", "parent_message_id", "parent", "replies"}


def is_unlinked_turn(value: Any) -> bool:
    """Whether a value is a turn that only its place in a list joins to the others. A message of a tree has links for that."""
    keys = _keys_of(value)
    return bool(keys & ROLE_KEYS and keys & CONTENT_KEYS) and not keys & LINK_KEYS


def may_be_a_turn(value: Any) -> bool:
    """Whether a value is an unlinked turn, or one that lacks its role or its content."""
    keys = _keys_of(value)
    return bool(keys & (ROLE_KEYS | CONTENT_KEYS)) and not keys & LINK_KEYS


def _keys_of(value: Any) -> set[str]:
    return {key.strip().lower() for key in value} if isinstance(value, dict) else set()


def is_conversation(value: Any) -> bool:
    return isinstance(value, list) and (not value or any(map(is_unlinked_turn, value)))


def is_row_with_id(key: str, value: Any) -> bool:
    """Whether a member of an object is a row under its id, and not a row's column."""
    if is_conversation(value) or is_unlinked_turn(value):  # so are the columns of a pair
        return any(letter.isdigit() for letter in key)
    return isinstance(value, dict) and not all(name.isdigit() for name in value)  # pandas keeps a column by row numbers


def columns_of(value: Any) -> dict[str, Any]:
    """Returns the columns of a row. A list of turns is the column ``messages``, and any other value but an object has none."""
    if is_conversation(value):
        return {"messages": value}
    return value if isinstance(value, dict) else {}
