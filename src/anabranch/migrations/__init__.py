"""The stored forms of earlier releases. Each function here takes one, and returns today's.

The reader of a file calls its migration, and no other code knows of releases. A migration works on plain data.
docs/reference/compatibility.md lists the formats, and `tests/migrations` has files that the releases wrote.
"""
