"""ISO 20022: payment orders and returns in, status reports and statements out.

parsing.py streams the elements that layouts.py names. message.py checks them and makes transfers. booking.py records a
message in the ledger and sends its payments, and status.py writes the answer. `raftpay pay` (source.py) and the gateway
(paying.py) share all of these, so a message pays once whichever way it comes. camt.py writes statements.
"""

from raftpay.payments.iso20022.paying import MessageAnswer, pay_message

__all__ = ["MessageAnswer", "pay_message"]
