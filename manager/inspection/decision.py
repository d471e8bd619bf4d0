"""One remembered value or guess of a stack."""

from typing import NamedTuple


class Decision(NamedTuple):
    """`kind` is a fixed name, and `subject` tells several of one kind apart, such as their paths.

    `override` is a flag of `stack deploy`, a key of the compose file, a label, or a whole command;
    "" if there is none. Its words in capitals are for the user to fill in.
    """

    kind: str
    value: str
    source: str
    override: str = ""
    subject: str = ""

    def to_json(self, service: str) -> dict[str, str]:
        """`service` is "" for a decision about the whole stack."""
        return {
            "Service": service,
            "Kind": self.kind,
            "Subject": self.subject,
            "Value": self.value,
            "Source": self.source,
            "Override": self.override,
        }


def label_override(name: str, value: str) -> str:
    """The value has quotes, because YAML would read on and off as booleans."""
    return f'label {name}: "{value}"'
