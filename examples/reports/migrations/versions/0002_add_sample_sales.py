"""Add a sale for each day and region in 2024 and 2025. One sale in 2024 has no price."""

from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    op.execute("""
        INSERT INTO sales (region, day, cents)
        SELECT region, day, cents
        FROM (VALUES ('east', 100), ('north', 200), ('west', 300)) AS prices (region, cents),
            generate_series(timestamp '2024-01-01', '2025-12-31', '1 day') AS day
    """)
    op.execute("UPDATE sales SET cents = NULL WHERE region = 'west' AND day = '2024-07-04'")


def downgrade() -> None:
    op.execute("DELETE FROM sales")
