"""The time and memory that operations on a whole data set need, at several sizes."""
