"""Supports ISO 20022 messages: reads payment orders and returns, and writes status reports and statements.

xml_parser.py streams the values out of the XML, and message.py validates them and makes transfers. submission.py
records a message in the ledger and sends its payments, and status.py writes the status report. `raftpay pay`
(source.py) and the gateway (processor.py) share all of these, so a message pays once whichever way it arrives. camt.py
writes statements.
"""

from raftpay.payments.iso20022.processor import MessageAnswer, pay_message

__all__ = ["MessageAnswer", "pay_message"]
