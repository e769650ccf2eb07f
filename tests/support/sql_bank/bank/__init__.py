"""The Django project that tests/system/test_sql_bank.py runs."""
