"""The HTTP route that pays an ISO 20022 message, in the same way as `raftpay pay`.

The request is an XML message with payments, and the reply is an XML status report. payment_files/iso20022 does the
work.
"""

from typing import Annotated, Final

from msgspec import Meta

from raftpay.errors import ConfigError
from raftpay.gateway.handlers import ApiInput
from raftpay.gateway.problems import problem
from raftpay.gateway.routes import REPEAT, XML, ApiCall, route
from raftpay.payment_files.iso20022 import pay_message

_STATUSES: Final = {"final": 200, "pending": 202, "refused": 422}
_OTHER_REPLIES: Final = {
    202: "Some payments are pending (PDNG): send the same message again",
    422: "The message is refused as a whole (RJCT)",
}


class MessageParams(ApiInput, frozen=True):
    owed: Annotated[str, Meta(description="The doubtful payments that are to be made, like 3 or 3,7-9.")] = ""


@route("POST", "/v1/iso20022", takes=XML, gives=XML, is_bulk=True, other_replies=_OTHER_REPLIES)
async def post_message(call: ApiCall, query: MessageParams, body: bytes) -> bytes:
    """Pay a pain.001, pacs.008 or pacs.004.

    The reply is a pain.002 or pacs.002 with the status of each payment. With 200 every status is final, but some
    payments may be refused. A message is paid only once, even if it is sent again through any gateway or through
    `raftpay pay`. A payment of a pain.001 is rejected with DUPL if another message has certainly made it, and with
    NARR if that is doubtful. To make a doubtful payment, send the same message again with its number in `owed`.
    """
    if call.is_repeat:
        # A repeat (a write that is sent again after a data loss) does not spend the ids that are refused. But a
        # message's status report is final only if they are spent.
        raise problem("malformed", f"{REPEAT} does not apply to messages: send it again without", field=REPEAT)
    try:
        answer = await pay_message(body, call.client, owed=query.owed)
    except ConfigError as error:
        raise problem("malformed", str(error), field="owed") from error
    call.status = _STATUSES[answer.state]
    return answer.xml
