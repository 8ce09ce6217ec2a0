"""Extracts the values from an ISO 20022 XML message, one payment at a time, in bounded memory.

A `MessageLayout` lists the XML paths that are read from one type of message, and other elements are skipped. The paths
are listed in the order of the schema, and a message in another order is refused. `*` marks an element that may repeat.

Elements are matched by namespace and local name, never by prefix. Anything around the Document element, such as an
envelope, is skipped. A DOCTYPE is refused, which rules out attacks through XML entities.

When the parser reaches the Document, it builds a tree of the expected elements from the layout, and follows expat's
events through that tree. For example, <Amt><InstdAmt Ccy="EUR">5.00</InstdAmt></Amt> in a payment gives the fields
{"Amt/InstdAmt": "5.00", "Amt/InstdAmt@Ccy": "EUR"}. message.py validates the values. The errors here have the reason
code FF01, "invalid file format".
"""

import codecs
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import BinaryIO, Final, NamedTuple, NoReturn
from xml.parsers import expat

from raftpay.errors import ConfigError

# A customer's order to pay, a credit transfer between banks, and the return of an earlier payment.
ORDER: Final = "pain.001"
TRANSFER: Final = "pacs.008"
RETURN: Final = "pacs.004"


@dataclass(frozen=True, slots=True)
class MessageLayout:
    """Lists the XML paths of the values that are read from one type of ISO 20022 message."""

    # The message type without its version, such as pain.001.
    kind: str
    # The element directly inside Document.
    root: str
    # The paths to read below `root`.
    header: tuple[str, ...]
    payment_element: str
    # The paths to read below each `payment_element`.
    payment: tuple[str, ...]
    # The path of a payment's amount, and the path of the total amount in the header.
    amount: str
    total: str = ""
    # The element that groups payments, and the paths to read below it. Only pain.001 has one.
    block_element: str = ""
    block: tuple[str, ...] = ()


def _under(element: str, *paths: str) -> tuple[str, ...]:
    return tuple(f"{element}/{path}" for path in paths)


def _account(element: str) -> tuple[str, ...]:
    return _under(element, "Id/IBAN", "Id/Othr/Id", "Ccy")


def _party(element: str) -> tuple[str, ...]:
    return _under(element, "Nm", *_under("Id/OrgId", "AnyBIC", "BICOrBEI", "LEI", "Othr*/Id"), "Id/PrvtId/Othr*/Id")


def agent_paths(element: str) -> tuple[str, ...]:
    """Return the XML paths below `element` that can identify a bank, in order of preference."""
    return _under(f"{element}/FinInstnId", "BICFI", "ClrSysMmbId/MmbId", "LEI", "Nm", "Othr/Id")


def _block(*dates: str) -> tuple[str, ...]:
    """Return the paths to read in a pain.001's block. `dates` has the execution date's, which vary by version."""
    return ("PmtInfId", "PmtMtd", "NbOfTxs", "CtrlSum", *dates, *_account("DbtrAcct"), *_party("UltmtDbtr"))


_HEADER: Final = _under("GrpHdr", "MsgId", "CreDtTm", "NbOfTxs", "CtrlSum")
# The paths of the texts that tell the payee what a payment is for. Together they become the transfer's reference.
_REMITTANCE: Final = _under("RmtInf", "Ustrd*", "Strd*/RfrdDocInf*/Nb", "Strd*/CdtrRefInf/Ref", "Strd*/AddtlRmtInf*")
REMITTANCE: Final = tuple(path.replace("*", "") for path in _REMITTANCE)

_ORDER: Final = MessageLayout(
    ORDER,
    "CstmrCdtTrfInitn",
    _HEADER,
    "CdtTrfTxInf",
    (
        *_under("PmtId", "InstrId", "EndToEndId", "UETR"),
        *_under("Amt", "InstdAmt", "EqvtAmt/Amt"),
        *_party("UltmtDbtr"),
        "Cdtr/Nm",
        *_account("CdtrAcct"),
        *_party("UltmtCdtr"),
        *_REMITTANCE,
    ),
    amount="Amt/InstdAmt",
    block_element="PmtInf",
    block=_block("ReqdExctnDt/Dt", "ReqdExctnDt/DtTm"),
)
_TRANSFER: Final = MessageLayout(
    TRANSFER,
    "FIToFICstmrCdtTrf",
    _under("GrpHdr", "MsgId", "CreDtTm", "XpryDtTm", "NbOfTxs", "CtrlSum", "TtlIntrBkSttlmAmt", "IntrBkSttlmDt"),
    "CdtTrfTxInf",
    (
        *_under("PmtId", "InstrId", "EndToEndId", "TxId", "UETR"),
        *("IntrBkSttlmAmt", "IntrBkSttlmDt", "SttlmTmReq/RjctTm", "AddtlDtTm/XpryDtTm"),
        *_account("DbtrAcct"),
        *agent_paths("DbtrAgt"),
        *_account("CdtrAcct"),
        *_REMITTANCE,
    ),
    amount="IntrBkSttlmAmt",
    total="GrpHdr/TtlIntrBkSttlmAmt",
)
_RETURN: Final = MessageLayout(
    RETURN,
    "PmtRtr",
    (
        *_HEADER,
        *_under("GrpHdr", "TtlRtrdIntrBkSttlmAmt", "IntrBkSttlmDt", *agent_paths("InstgAgt"), *agent_paths("InstdAgt")),
        "OrgnlGrpInf/OrgnlMsgId",
    ),
    "TxInf",
    (
        *("RtrId", "OrgnlGrpInf/OrgnlMsgId", "OrgnlInstrId", "OrgnlEndToEndId", "OrgnlTxId", "OrgnlUETR"),
        *("RtrdIntrBkSttlmAmt", "IntrBkSttlmDt", "SttlmTmReq/RjctTm"),
        *agent_paths("InstdAgt"),
        *agent_paths("RtrChain/CdtrAgt"),
        *_under("RtrRsnInf*", "Rsn/Cd", "AddtlInf*"),
        *agent_paths("OrgnlTxRef/DbtrAgt"),
    ),
    amount="RtrdIntrBkSttlmAmt",
    total="GrpHdr/TtlRtrdIntrBkSttlmAmt",
)

# Before version 8, a pain.001's execution date has no child elements.
_ORDER_03: Final = replace(_ORDER, block=_block("ReqdExctnDt"))
LAYOUTS: Final = {
    # The variants 002 and 003 are German national versions of pain.001.001.03.
    **dict.fromkeys(("pain.001.002.03", "pain.001.003.03"), _ORDER_03),
    **{f"{ORDER}.001.{version:02}": _ORDER_03 if version < 8 else _ORDER for version in range(3, 14)},
    **{f"{TRANSFER}.001.{version:02}": _TRANSFER for version in range(8, 15)},
    **{f"{RETURN}.001.{version:02}": _RETURN for version in range(9, 16)},
}
EXPECTED: Final = "pain.001.001.03 to .13, pacs.008.001.08 to .14 or pacs.004.001.09 to .15"


def name_in(namespace: str) -> str:
    """Extract the message type, such as pain.001.001.09, from an XML namespace, or return "".

    The type may be anywhere in the namespace, because national variants add their own text around it.
    """
    match = re.search(r"[a-z]{4}\.[0-9]{3}\.[0-9]{3}\.[0-9]{2}", namespace)
    return match[0] if match else ""


DEPTH_MAX: Final = 64
# The most bytes of XML from one payment's end to the next. This bounds expat's memory and time for a single token.
PAYMENT_BYTES_MAX: Final = 1 << 20
# The most distinct names of elements, attributes and namespaces in a message, since expat keeps each in memory. The
# largest ISO 20022 schema has fewer than 500.
NAMES_MAX: Final = 5000
# The limit for the total length of those names.
NAME_BYTES_MAX: Final = 1 << 20
_PIECE_BYTES: Final = 1 << 16

# Matches the start of an XML file, after any byte order mark: "<?xml", "<!", "<Document", or a tag with "xmlns".
_XML: Final = re.compile(rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?\s*<(\?xml|!|[\w:.-]*Document\b|[\w:.-]+\s[^>]*xmlns)")
_UTF16_DECLARED: Final = re.compile(rb"<\?xml[^>]*utf-16", re.IGNORECASE)

# Parsed values are keyed by their XML path. An amount's currency is under the amount's path plus "@Ccy".
Fields = dict[str, str]


class MessageError(ConfigError):
    """An ISO 20022 message is refused as a whole. `code` is the ISO 20022 status reason, such as FF01."""

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(reason)
        self.code = code

    @property
    def advice(self) -> str:
        """The reason for the sender, usually with advice to resend under the same MsgId. A new one could pay twice."""
        # The errors for a used MsgId (DU01) and for one that cannot be recorded (NARR) have their own advice.
        return f"{self}" if self.code in ("DU01", "NARR") else f"{self}. Send it corrected, under the same MsgId"


class MessagePart(NamedTuple):
    """The values of one payment and of its enclosing block, or the end of a block if `payment` is None."""

    # The line of the XML on which the payment or block begins.
    line: int
    block: Fields
    payment: Fields | None


@dataclass(slots=True)
class _Element:
    """A node in the tree of expected XML elements, with the parser's state for that element."""

    name: str = ""
    # The element's position among its siblings in the schema.
    rank: int = 0
    may_repeat: bool = False
    children: dict[str, _Element] = field(default_factory=dict)
    # The rank of the child that was seen most recently, or -1 before the first, to check the order of elements.
    last: int = -1
    # The element's text is stored in `fields[path]`. The path is "" if the element has children instead of text.
    path: str = ""
    fields: Fields = field(default_factory=dict)
    # If the element is a payment or a block, the dict that collects its values until the element ends.
    part: Fields | None = None
    # The line on which that payment or block begins.
    line: int = 0


def is_xml(head: bytes) -> bool:
    """Return whether a file that begins with these bytes is XML, in UTF-8 or UTF-16."""
    return _XML.match(head.replace(b"\0", b"")) is not None


class MessageParser:
    """Parses one ISO 20022 message in a single pass.

    The attributes `name`, `layout` and `header` are complete once `parts` has yielded its first item.
    """

    def __init__(self) -> None:
        # The message's type and version, such as pain.001.001.09.
        self.name = ""
        self.layout: MessageLayout | None = None
        self.header: Fields = {}
        # The values of the block and the payment that are being read.
        self._block: Fields = {}
        self._payment: Fields = {}
        # The parts that are complete and not yet yielded.
        self._ready_parts: list[MessagePart] = []
        # The pieces of the current element's text.
        self._text: list[str] = []
        # expat interns every name in this dict, so its size shows how many names expat keeps.
        self._names: dict[str, str] = {}
        # expat prefixes the names of elements in the message's own namespace with this string.
        self._namespace_prefix = ""
        # Placeholders for three kinds of unread element: those outside the Document, those inside it that the layout
        # does not list, and those inside SplmtryData, where anything is allowed.
        self._outside = _Element()
        self._skipped = _Element()
        self._supplementary = _Element()
        # The stack of the elements that have begun and not ended.
        self._open_elements = [self._outside]
        # The number of lines that were stripped from the file's start. It is added to expat's line numbers.
        self._blank_lines = 0

    def parts(self, file: BinaryIO) -> Iterator[MessagePart]:
        """Yield each payment and each end of a block, in document order. Raises MessageError."""
        piece = self._begin(file.read(_PIECE_BYTES))
        unfinished_bytes = 0
        while True:
            self._feed(piece)
            unfinished_bytes = 0 if self._ready_parts else unfinished_bytes + len(piece)
            yield from self._ready_parts
            self._ready_parts.clear()
            if unfinished_bytes > PAYMENT_BYTES_MAX:
                self._refuse(f"more than {PAYMENT_BYTES_MAX >> 20} MiB without a complete payment")
            if len(self._names) > NAMES_MAX or sum(map(len, self._names)) > NAME_BYTES_MAX:
                self._refuse(f"too many different names of elements and attributes: at most {NAMES_MAX} are accepted")
            if not piece:
                break
            piece = file.read(_PIECE_BYTES)
        if self.layout is None:
            raise MessageError("FF01", f"it is XML without an ISO 20022 Document: expected {EXPECTED}")

    def _begin(self, piece: bytes) -> bytes:
        """Create the expat parser, and return the file's first chunk without blanks before the XML declaration."""
        # If the first bytes show the encoding, override the XML declaration, which editors often fail to update.
        encoding = None
        if piece.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            encoding = "utf-16"
        # UTF-16 would have zero bytes here.
        elif b"\0" not in piece[:4]:
            start = piece.removeprefix(codecs.BOM_UTF8).lstrip()
            if piece.startswith(codecs.BOM_UTF8) or _UTF16_DECLARED.match(start):
                encoding = "utf-8"
            self._blank_lines = piece.count(b"\n") - start.count(b"\n")
            piece = start or piece
        parser = self._expat = expat.ParserCreate(encoding, " ", self._names)
        parser.StartDoctypeDeclHandler = lambda *_: self._refuse("it has a DOCTYPE, which is not accepted: remove it")
        # This empty handler makes expat add namespace prefixes to `_names`, so that they count towards NAMES_MAX.
        parser.StartNamespaceDeclHandler = lambda *_: None
        parser.StartElementHandler = self._start
        parser.EndElementHandler = self._end
        return piece

    def _feed(self, piece: bytes) -> None:
        """Parse the next piece of the file. An empty piece means that the file has ended."""
        try:
            self._expat.Parse(piece, not piece)
        except expat.ExpatError as error:
            hint = "check the encoding that it declares, and write & as &amp;" if piece else "it may be truncated"
            self._refuse(f"it is not well-formed XML ({expat.ErrorString(error.code)}): {hint}")
        except ValueError, LookupError:
            self._refuse("its encoding is not supported: save it as UTF-8")
        # Remove the entry None, which expat adds as the prefix of the default namespace.
        self._names.pop(None, None)  # type: ignore[call-overload]

    def _refuse(self, reason: str) -> NoReturn:
        raise MessageError("FF01", f"line {self._expat.CurrentLineNumber + self._blank_lines}: {reason}")

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        """Handle a start tag. expat gives `name` as the namespace, a space and the local name."""
        parent = self._open_elements[-1]
        element = parent.children.get(name)
        if element is None:
            self._open_elements.append(self._unread_element(name, parent))
            return
        if element.rank <= parent.last and not (element.may_repeat and element.rank == parent.last):
            how = "repeated" if element.rank == parent.last else "out of the schema's order"
            self._refuse(f"{element.name} is {how} in {parent.name}")
        parent.last = element.rank
        element.last = -1
        self._open_elements.append(element)
        if element.path:
            # Collect text only inside the elements that are read, so that whitespace elsewhere costs no callbacks.
            self._expat.CharacterDataHandler = self._text.append
            if attributes:
                element.fields[element.path + "@Ccy"] = attributes.get("Ccy", "")
        elif element.part is not None:
            element.line = self._expat.CurrentLineNumber + self._blank_lines

    def _end(self, _name: str) -> None:
        """Handle an end tag: store the element's text, or complete a payment or block."""
        element = self._open_elements.pop()
        if path := element.path:
            self._expat.CharacterDataHandler = None
            text = "".join(self._text).strip()
            fields = element.fields
            self._text.clear()
            # The texts of a repeated element, such as several lines of remittance text, are joined with spaces.
            fields[path] = f"{fields[path]} {text}" if path in fields else text
        elif element.part is not None:
            payment = self._payment.copy() if element.part is self._payment else None
            self._ready_parts.append(MessagePart(element.line, self._block.copy(), payment))
            element.part.clear()

    def _unread_element(self, name: str, parent: _Element) -> _Element:
        """Return a placeholder for an element that is not read. Raises MessageError if it is not allowed here."""
        if len(self._open_elements) > DEPTH_MAX:
            self._refuse(f"elements are nested more than {DEPTH_MAX} deep")
        if parent is self._outside:
            namespace, _, local = name.rpartition(" ")
            return self._begin_document(namespace) if local == "Document" else parent
        if parent is self._supplementary or name.endswith(" SplmtryData"):
            return self._supplementary
        # Unknown elements are skipped, but not from another namespace, inside a value, or directly in the Document.
        if not name.startswith(self._namespace_prefix) or parent.path or parent.name == "Document":
            self._refuse_element(name, parent)
        return self._skipped

    def _refuse_element(self, name: str, parent: _Element) -> NoReturn:
        namespace, _, local = name.rpartition(" ")
        if local == "Signature":
            self._refuse("it is signed, and raftpay cannot verify signatures: verify it, then send it without")
        if not name.startswith(self._namespace_prefix):
            self._refuse(f"{local[:40]} is in the namespace {namespace[:80]!r}: expected that of the Document")
        self._refuse(f"{self.name} has no {local[:40]} in {parent.name}")

    def _begin_document(self, namespace: str) -> _Element:
        """Choose the layout by the Document's namespace, and return the tree of the elements that it expects."""
        if self.layout is not None:
            self._refuse("there is a second Document: send each message by itself")
        self.name = name_in(namespace)
        self._namespace_prefix = f"{namespace} "
        layout = self.layout = LAYOUTS.get(self.name)
        if layout is None:
            self._refuse(f"it is {self.name or f'in the namespace {namespace[:80]!r}'}: expected {EXPECTED}")
        document = _Element("Document")
        parent = self._add_path(document, layout.root)
        self._add_values(parent, layout.header, self.header)
        if layout.block_element:
            parent = self._add_path(parent, layout.block_element + "*")
            parent.part = self._block
            self._add_values(parent, layout.block, self._block)
        parent = self._add_path(parent, layout.payment_element + "*")
        parent.part = self._payment
        self._add_values(parent, layout.payment, self._payment)
        return document

    def _add_values(self, parent: _Element, paths: tuple[str, ...], fields: Fields) -> None:
        """Add an element for each path below `parent`, whose text is to be stored in `fields`."""
        for path in paths:
            element = self._add_path(parent, path)
            element.path = path.replace("*", "")
            element.fields = fields

    def _add_path(self, parent: _Element, path: str) -> _Element:
        """Add the missing elements of `path` below `parent`, and return the last element of the path."""
        for step in path.split("/"):
            name = step.removesuffix("*")
            parent = parent.children.setdefault(
                self._namespace_prefix + name, _Element(name, len(parent.children), name != step)
            )
        return parent
