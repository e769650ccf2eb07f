"""Reads the labels of monitored events."""

from xml.etree import ElementTree


def labels(path):
    return [element.text for element in ElementTree.parse(path).iter() if element.text]
