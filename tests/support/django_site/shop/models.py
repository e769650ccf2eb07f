from django.db import models
from mysite.tasks_api import task


class Order(models.Model):
    item = models.CharField(max_length=50)


@task
def beside_the_models():
    return __name__
