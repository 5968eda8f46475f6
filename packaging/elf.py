"""Edit 64-bit little-endian ELF files of any architecture, without that architecture's binutils. Source: elf(5)."""

import re
import struct

MAGIC = b"\x7fELF\x02\x01"
_SEGMENT = struct.Struct("<IIQQQQQQ")  # type, flags, offset, address, physical address, file size, memory size, align
_LOAD = 1


def stripped(content: bytes) -> bytes:
    """Return the file without the data that the loader does not map: debug information, symbol and section tables."""
    (table,), (count,) = struct.unpack_from("<Q", content, 32), struct.unpack_from("<H", content, 56)
    segments = [list(_SEGMENT.unpack_from(content, table + number * _SEGMENT.size)) for number in range(count)]
    align = max(each[7] for each in segments if each[0] == _LOAD)
    used = sorted(
        [(0, 64), (table, table + count * _SEGMENT.size), *((each[2], each[2] + each[5]) for each in segments)]
    )
    # patchelf appends segments after the debug information. They can move, but only by multiples of the alignment.
    result, end, cuts = bytearray(), 0, []
    for start, stop in used:
        cut = max(0, start - end) // align * align
        cuts.append((start, cut))
        result += content[end + cut : stop]
        end = max(end, stop)

    def moved(offset: int) -> int:
        return offset - sum(int(cut) for start, cut in cuts if start <= offset)

    for number, segment in enumerate(segments):
        segment[2] = moved(segment[2])
        _SEGMENT.pack_into(result, moved(table) + number * _SEGMENT.size, *segment)
    struct.pack_into("<QQ", result, 32, moved(table), 0)
    struct.pack_into("<HH", result, 60, 0, 0)
    return bytes(result)


def relocated(content: bytes, old: bytes, new: bytes) -> bytes:
    """Replace a directory in every C string by a shorter one, and pad the string so that nothing moves."""
    return re.sub(
        re.escape(old) + rb"[^\0]*", lambda text: text[0].replace(old, new).ljust(len(text[0]), b"\0"), content
    )


def glibc(content: bytes) -> tuple[int, int]:
    """Return the newest glibc version whose symbols the file names."""
    return max(((2, int(minor)) for minor in re.findall(rb"\0GLIBC_2\.(\d+)(?=[.\0])", content)), default=(2, 0))
