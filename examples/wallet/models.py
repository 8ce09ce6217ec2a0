"""The wallet's own tables. Balances and their history are in the ledger."""

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    # The caller chooses it, and the ledger's ids follow from it. So no retry pays twice.
    id: Mapped[str] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(index=True)
    kind: Mapped[str]
    # What the caller has asked for, to tell a retry from an id that is used again.
    terms: Mapped[str]
    state: Mapped[str] = mapped_column(default="waiting")
    reason: Mapped[str] = mapped_column(default="")
