# SPDX-License-Identifier: MIT
"""An extension of griffe: the reference shows each keyword behind `Unpack[...]`, with its default.

griffe's own unpack_typeddict knows neither inherited keys nor defaults.
"""

import re

import griffe


class Keywords(griffe.Extension):
    def on_function(self, *, func: griffe.Function, **_: object) -> None:
        for rest in list(func.parameters):
            if not str(rest.annotation).startswith("Unpack["):
                continue
            options = func.modules_collection["byzccl.options"]
            defaults = {"probe_every": "0", "exclude_file": "None", "weight_cap": "2.0"}
            defaults["on_fault"] = '"warn"'
            fields = options["CommunicatorOptions"].attributes | options["StepOptions"].attributes
            del func.parameters[rest.name]
            for name, key in options[str(rest.annotation.slice)].all_members.items():
                default = defaults.get(name) or _plain(str(fields[name].value))
                kind = griffe.ParameterKind.keyword_only
                func.parameters.add(
                    griffe.Parameter(name, annotation=key.annotation, kind=kind, default=default)
                )


def _plain(default: str) -> str:
    """Removes the wrapper that marks a default."""
    return "False" if "_DefaultFalse" in default else re.sub(r"_Default\w+\((.*)\)", r"\1", default)
