"""Teaching tools: the course, the laboratory, the tour and the protocol skeletons."""
