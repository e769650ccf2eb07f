"""The names and limits of DIDA's two SQL tables, the outbox and the receipts, which are the same for both ORMs.

`dida.sql.django.models` and `dida.sql.sqlalchemy.metadata` declare them. Times are seconds since 1970. The owner and
the relays' lease are rows of the receipts table. They have their value in `result` and no `created_at`, so the cleanup
never deletes them.
"""

OUTBOX = "dida_outbox"
RECEIPTS = "dida_receipts"

OWNER_KEY = "dida:owner"
IDENTITY_KEY = "dida:identity"
"""The key of the receipts row whose random value distinguishes this database from others of the same name."""
LEASE_KEY = "dida:lease"

MAX_KEY_LENGTH = 255
"""The most characters in a key, a run id or a digest. MySQL cannot index text of unlimited length."""
MYSQL_COLLATION = "utf8mb4_bin"
"""The collation of the text columns on MySQL.

The default collations ignore case, and a database's default character set may lack most of Unicode.
"""
