"""Rewords a message for a script. Messages write settings as an experiment file has them, such as `weights: given`."""

import re

_OPTIONS = (
    "aggregation assign base bits check_agreement client_order clip compression concurrency consensus_step decay delay "
    "directed discount drop_above drop_after every f form fragment fragments_per_step gossip keep_optimizer lazy "
    "max_delay mixer momentum_of of order outer_momentum overlap partition pass_steps restart_every route scaling "
    "schedule seed start survive tokens unbiased variant wait_for weigh weights"
)
"""The keys of a script's sections for which messages give a value."""
_PROSE = "a an add by choose found give it keep missing omit remove set the unknown use"
"""Words with which a sentence may go on after a colon."""
_LITERALS = {"true": "True", "false": "False", "null": "None"}
_SETTING = re.compile(
    rf"(?:^|(?<=[ `(])(?:(?:algorithm|topology|transport)\.)?)({'|'.join(_OPTIONS.split())}): "
    rf"(?!(?:{'|'.join(_PROSE.split())})\b)(-?[\w]+(?:[.-]\w+)*)"
)
_PHRASES = {
    r"(?<=[ `])transport: ([\w-]+)": r'transport="\1"',
    r"(?<=[ `])topology: (auto|ring|star)\b": r'topology="\1"',
    r"(?<= )`?transport\.(\w*timeout_s)`?": r"`\1` of decentral.init",
    r"set device: cuda": "move the model to a GPU",
    r"true or false": "True or False",
    r"beside the experiment": "on that path",
    r"set `nodes=(\d+)` \(`-s nodes=\d+`; in a script, the number of ranks\)": r"start \1 nodes",
}


def reword_for_python(message: str) -> str:
    """Return a message in which settings are Python: `"weights": "given"` for `weights: given`."""
    message = _SETTING.sub(lambda found: f'"{found[1]}": {_format_value(found[2])}', message)
    for pattern, replacement in _PHRASES.items():
        message = re.sub(pattern, replacement, message)
    return re.sub(r"(?<=found )(true|false|null)(?=;)", lambda found: _LITERALS[found[1]], message)


def _format_value(text: str) -> str:
    return _LITERALS.get(text, text if re.fullmatch(r"[-\d.e]+", text) else f'"{text}"')
