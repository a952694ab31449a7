"""Shows results to people: the page `report.html`, tables in a terminal, figures, and progress bars.

Begin with `page.py` for the page, or with `terminal_table.py` for the terminal. Both take their columns from
`columns.py`, their cells and captions from `tables.py`, and their verdict from `headline.py`;
only `standings.py` names a winner. `series.py` reads the curves that `figures.py` draws, `scopes.py` names their clock
and model, and `quantities.py` formats numbers.
The other `*_table.py`, `*_texts.py` and `*_figure.py` each make one further part.
"""
