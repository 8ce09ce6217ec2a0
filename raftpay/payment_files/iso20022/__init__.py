"""Supports ISO 20022 messages: reads payment orders and returns, and writes status reports and statements.

| message | what it is | answer |
| --- | --- | --- |
| pain.001 | a customer's order to pay | the status report pain.002 |
| pacs.008 | credit transfers from one bank to another | the status report pacs.002 |
| pacs.004 | returns of earlier payments | the status report pacs.002 |
| camt.053 | an account statement, which raftpay only writes | |

xml_parser.py extracts the values from the XML, and message.py validates them and makes transfers. submission.py records
the message in the ledger and sends the payments that duplicates.py finds to be new. status.py writes the status report,
and camt.py writes statements.

`raftpay pay` (source.py) and the HTTP gateway (processor.py) share this code, so a message sent to both is paid once.
"""

lazy from raftpay.payment_files.iso20022.processor import MessageAnswer, pay_message

__all__ = ["MessageAnswer", "pay_message"]
