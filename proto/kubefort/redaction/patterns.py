"""Recognize secrets in logs and messages by their form, or by the name in front of them. The names stay."""

import re
from collections.abc import Iterator

Span = tuple[int, int]

NAME = (
    r"(?:(?<!by)pass(?:word|wd|phrase)?|pwd|secret|(?<!initial-cluster-)token|auth|credentials?|signature|psk"
    r"|(?:api|access|secret|private|account|client|encryption|certificate|auth|vrrp|vip)[-_.]?key(?:[-_]?(?:data|id))?)"
)
"""The end of the name of a field, flag or variable that holds a secret."""

_VALUE = (
    r"""(?:\\++"(?P<escaped>(?>[^\\\n]|\\(?!"))*+)|"(?P<double>(?>[^"\\\n]|\\.)*+)"""
    r"""|'(?P<single>[^'\n]*+)|(?P<bare>[^\s"]++))"""
)
"""A value in escaped, double, single or no quotes. Each has a group, so a match's `lastgroup` names the value."""
_HARMLESS = re.compile(
    r"(?:(?>/[a-z][a-z0-9_.-]*+)++|true|false|null|<?nil>?|\{\}?|\[\]?|[|>][-+]?|\(hidden\))?[,;)}\]]*"
)
"""A value that is no secret: a path, a boolean, a null, the start of a structure, or what is already hidden."""
_NAMED = re.compile(
    rf"""(?P<name>{NAME})(?:\\*+["'])?[ \t]*+(?P<sign>[=:]|%3[AD])[ \t]*+{_VALUE}""", re.IGNORECASE | re.MULTILINE
)
_PROSE = re.compile(r"[A-Za-z][a-z]*+[ :]")
_BEFORE_VALUE = tuple(
    re.compile(before + _VALUE, re.MULTILINE)
    for before in (
        rf"--(?<![\w-]--)[\w-]{{0,40}}?(?i:{NAME}) ++(?!-)",
        rf'"--[\w-]{{0,40}}?(?i:{NAME})\\*+", ?(?!\\*+"-)',  # in a list of arguments
        r"--(?:set(?:-string|-json|-literal)?|from-literal|env)[ =][\w.\[\]-]++=",  # Helm, kubectl and Docker
        r" (?:-u|--user|--proxy-user)[ =][^\s:]++:",
        r" -e \w++=",
        r"(?:auth_pass|stats auth|insecure-password) ++",  # keepalived and HAProxy
        r"Environment=\"?(?!KUBELET_)\w++=",
        r"\b(?!KUBELET_|NO_PROXY|PRETTY_NAME|VERSION_|BOOT_IMAGE|ID_LIKE)[A-Z][A-Z0-9]*+_[A-Z0-9_]++=",
        r'"name\\*+": ?\\*+"[^"\n]{1,200}", ?\\*+"value\\*+": ?',  # a pod's environment variable
    )
)
_FORMS = tuple(
    re.compile(form, re.MULTILINE)
    for form in (
        r"""(?i:authorization|cookie)(?:\\*+["'])?(?::|=(?!\[?\w+,))[ \t\[]*+(?:\\*+["'])?([^"'\\\n]++)""",
        r"(?:[Bb]earer|Basic)(?: |%20)(?![a-z]++\b)([\w.+/=~%-]{8,})",
        r"://([^/\s@\"]++(?>@[^/\s@\"]++(?=@))*+)@",
        r"://[^/\s:@\"\[]{1,100}+:(?!\d++/)([^\s@\"]{1,200}+)@",  # a password with a slash
        r""":\\?["']([^"'\n]{1,200}+)["']@""",  # a quoted password before a host
        r"""(?i:proxy)=["']?([^\s:@/"]{1,200}+)@""",  # a token instead of a user and a password
        r"(?:[?&]sig=|hooks\.slack\.com/services/)([^\s&\"]++)",
        r"(eyJ[\w-]{6,}+(?:\.[\w-]*+){1,4})",  # JWT
        r"\.(?<=\b[a-z0-9]{6}\.)([a-z0-9]{16})\b",  # the secret part of a join or bootstrap token
        r"((?:AKIA|ASIA)[A-Z0-9]{16}|AGE-SECRET-KEY-1\w++|(?:gh[opsu]_|github_pat_|glpat-|xox[abp]-|hvs\.)[\w-]{16,})",
        r"EnvVar\{Name:[^,\n]{0,200},Value:([^\n]*?)(?:,ValueFrom:|$)",  # as the kubelet logs a container
        r"\{Name:\S{1,200}+ Value:([^\n]*?)(?: ValueFrom:|$)",
        r"HTTPHeader\{Name:[^,\n]{0,200},Value:([^\n]*?)(?:,\}|$)",  # of a probe
        r"(?:cmd=|with command |Command:|Args:)\[((?>[^\]\n]|\](?![ ,}\"]|$))++)",  # of a container or a probe
        r"^[-+ \t]++value: ([^\n]++)",
        r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY[A-Z ]{0,6}-----((?>(?!-----)[\s\S]){1,12000}+)(?=-----END)",
        # A key that is cut off has no end, or no start. Its full lines are base64.
        r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----((?>(?!-----END)[^\n])++)",
        r"(?<![A-Za-z0-9+/=])([A-Za-z0-9+/=]++)(?=(?:\s|\\++n)[-+ ]{0,8}?-----END [A-Z ]{0,20}PRIVATE KEY)",
    )
)
"""Secrets that their form or their context gives away. Group 1 of each pattern is the secret."""
_BASE64 = re.compile(r"[A-Za-z0-9+/]{32,}+={0,2}")
_WORD_WITH_AT = re.compile(r'(?<![^\s"])[^\s"@%]*+[@%][^\s"]*+')
_BEFORE_HOST = re.compile(
    r"(?:@|%40)(?!sha(?:256|384|512)(?::|%3[Aa])"  # not the digest of an image,
    r"|v\d++\.\d++\.\d"  # the version of a Go module,
    r"|[\w\\-]*+\.(?:service|socket|timer)(?![\w-]|[.:]\w))"  # or an instance of a systemd unit
)
_AFTER_USER = re.compile(r"://(?:(?:[\w.-]++|\[[0-9a-f:]++\])(?::\d++)?/[^?,;]*+)?|(?P<colon>:|%3[Aa])")
"""Matches a colon, or skips the scheme of a URL and, if the URL has no user, its port and path."""


def spans(text: str) -> Iterator[Span]:
    """Yield the start and end of each secret in a text. The spans can overlap."""
    for match in _NAMED.finditer(text):
        if not _is_sentence(match) and not _has_harmless_value(match):
            yield match.span(_value_group(match))
    for pattern in _BEFORE_VALUE:
        for match in pattern.finditer(text):
            if not _has_harmless_value(match):
                yield match.span(_value_group(match))
    for pattern in _FORMS:
        for match in pattern.finditer(text):
            # In each of these patterns, the first group is the secret.
            yield match.span(1)
    for match in _BASE64.finditer(text):
        if _is_random(match[0]):
            yield match.span()
    yield from _passwords_before_hosts(text)


def _value_group(match: re.Match[str]) -> str:
    """Return the name of the group that has the value, for a pattern that ends with _VALUE."""
    assert match.lastgroup is not None
    return match.lastgroup


def _has_harmless_value(match: re.Match[str]) -> bool:
    return _HARMLESS.fullmatch(match[_value_group(match)]) is not None


def _is_sentence(match: re.Match[str]) -> bool:
    """Return whether a match of _NAMED is prose, such as "invalid token: the ...". What follows "password" never is."""
    if _value_group(match) != "bare" or match["sign"] != ":" or "pass" in match["name"].lower():
        return False
    return _PROSE.match(match.string, match.start("bare")) is not None


def _passwords_before_hosts(text: str) -> Iterator[Span]:
    """Yield the password of each user:password@host, from the first colon to the last @, as it can contain both."""
    for word in _WORD_WITH_AT.finditer(text):
        at_signs = [match.start() for match in _BEFORE_HOST.finditer(text, word.start(), word.end())]
        if not at_signs:
            continue
        password_end = at_signs[-1]
        for match in _AFTER_USER.finditer(text, word.start(), password_end):
            if not match["colon"]:
                continue  # the match is a URL's scheme, port or path, whose colons start no password
            password_start = match.end()
            if password_start < password_end:
                yield password_start, password_end
            break


def _is_random(text: str) -> bool:
    """Return whether text has the mixture of cases that base64 has, and that paths, names and checksums lack."""
    upper_case = sum(map(str.isupper, text))
    lower_case = sum(map(str.islower, text))
    return upper_case >= len(text) / 4 and lower_case >= len(text) / 8
