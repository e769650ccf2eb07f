"""The bank's tables. No constraint prevents a repeated entry, or one whose request was rolled back."""

from django.db import models


class Account(models.Model):
    balance = models.IntegerField(default=0)


class Request(models.Model):
    web = models.TextField(db_index=True)
    route = models.TextField()
    source = models.IntegerField()
    target = models.IntegerField()
    cents = models.IntegerField()


class Entry(models.Model):
    request = models.IntegerField()
    account = models.IntegerField()
    cents = models.IntegerField()
