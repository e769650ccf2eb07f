"""The Django `AppConfig` of `dida.sql.django`."""

from django.apps import AppConfig

from dida.base.adapters import install_outbox_hooks
from dida.sql.django import commit_hooks


class SqlConfig(AppConfig):  # type: ignore[misc]
    """Configures the app, and labels it `dida_sql` instead of the default, which would be `django`."""

    name = "dida.sql.django"
    label = "dida_sql"
    verbose_name = "DIDA"

    def ready(self) -> None:
        """Install the hooks that outbox sending needs.

        That is done now, since a framework may only import its DIDA adapter after the first commit.
        """
        install_outbox_hooks()
        commit_hooks.install()
