"""The generated operator. See docs/contributing/generated-operator.md."""
