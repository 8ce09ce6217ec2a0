"""ISO 20022: payment orders and returns in, status reports and statements out.

xml_parser.py streams the elements that xml_parser.py names. message.py checks them and makes transfers. submission.py records a
message in the ledger and sends its payments, and status.py writes the answer. `raftpay pay` (source.py) and the gateway
(processor.py) share all of these, so a message pays once whichever way it comes. camt.py writes statements.
"""

from raftpay.payments.iso20022.processor import MessageAnswer, pay_message

__all__ = ["MessageAnswer", "pay_message"]
