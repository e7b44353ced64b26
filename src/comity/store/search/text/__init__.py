"""Languages, stems, and the inexact ways in which words match."""
