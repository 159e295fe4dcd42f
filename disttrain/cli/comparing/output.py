"""Shows a comparison: prints its table, and writes its page, its JSON, and the configs of its rows and of its winner."""

import os
import re
import shlex
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from disttrain.cli.comparing.notes import Note, as_fast_as_the_winner, listed, notes_on
from disttrain.cli.comparing.rates import with_rate_factor
from disttrain.cli.comparing.results import ComparisonResults, RowResult, results_of
from disttrain.cli.comparing.rows import ALONE, DDP
from disttrain.cli.comparing.study import Study
from disttrain.config import RunConfig, difference, dump
from disttrain.config.schema import RunFolderConfig
from disttrain.core.formatting import readable_bytes, readable_seconds
from disttrain.core.versions import COMPARISON
from disttrain.recording.display import Display
from disttrain.recording.report.comparison import TimedCurve, write_comparison_page
from disttrain.recording.report.page import NOTHING, Headline
from disttrain.recording.run_folder import read_object, to_json, write_atomically

SUMMARY, PAGE, WINNER, ROWS = "comparison.json", "comparison.html", "winner.yaml", "rows"
COLUMNS = ("method", "lr", "loss", "quality", "sent", "time", "time to ddp's loss")
LEGEND = (
    "quality: 1 is as good as ddp after equal steps, and 0 as good as one worker alone. sent: by one worker, to other hosts. "
    "time: predicted for these steps"
)


def _time(seconds: float | None) -> str:
    return NOTHING if seconds is None else readable_seconds(seconds) if seconds >= 100 else f"{seconds:.3g}s"


def cells_of(row: RowResult) -> tuple[str, ...]:
    if row.loss is None:
        return (row.name, "", row.status, "", "", "", "")
    share = NOTHING if row.share is None else f"{round(row.share, 2) + 0.0:.2f}"  # adding 0.0 turns -0.0 into 0.0
    sent = readable_bytes(row.sent_bytes) if row.sent_bytes else "0"
    return (row.name, f"{row.rate:.3g}", f"{row.loss:.4f}", share, sent, _time(row.seconds), _time(row.seconds_to_ddp_loss))


class ComparisonOutput:
    """The output of a study, as far as it has come. ``setting`` has the lines that describe model, link and trainings."""

    def __init__(self, study: Study, folder: Path, source: Path, setting: dict[str, str]) -> None:
        self._study, self._folder, self._source, self._setting = study, folder, source, setting
        self._results = results_of(study)
        self._notes = [*self._verdict(self._results), *notes_on(self._results, study.conditions)]

    def _verdict(self, results: ComparisonResults) -> list[Note]:
        if (winner := results.winner) is None:
            return []
        others = [results[name] for name in (DDP, ALONE) if name != winner.name and results[name].seconds_to_ddp_loss is not None]
        against = " and ".join(f"{_time(row.seconds_to_ddp_loss)} for {row.name}" for row in others)
        sentence = f"{listed([winner])} is predicted to reach the loss of ddp in {_time(winner.seconds_to_ddp_loss)}"
        sentence += f", against {against}" * bool(others)
        if close := as_fast_as_the_winner(results):
            sentence += f". Within the noise, {listed(close)} may be as fast"
        return [("winner" if self._study.is_complete else "so far", sentence)]

    # --- files -------------------------------------------------------------------------------------------------------

    def write(self) -> None:
        self._write_rows()
        if (winner := self._results.winner) is None:
            (self._folder / WINNER).unlink(missing_ok=True)
        else:
            write_atomically(self._folder / WINNER, self._text_of_winner(winner))
        self._write_page()
        write_atomically(self._folder / SUMMARY, self.as_json() + "\n")

    def _write_rows(self) -> None:
        (self._folder / ROWS).mkdir(exist_ok=True)
        for path in self._earlier_row_files():
            path.unlink()
        taken: set[str] = set()
        for number, row in enumerate(self._results.rows):
            if row.rate_factor is None:
                continue
            name = re.sub("[^A-Za-z0-9_.]+", "-", row.name).strip("-.")[:80] or "row"
            name += f"-{number}" * (name.lower() in taken)
            taken.add(name.lower())
            config = self._study.trainings[row.name].config_at(row.rate_factor)
            row.config = str(self._folder / ROWS / f"{name}.yaml")
            write_atomically(Path(row.config), dump(config.model_copy(update={"run": RunFolderConfig(name=name)})))

    def _earlier_row_files(self) -> list[Path]:
        """Returns the rows' configs that the folder's last comparison has written, except those that were edited since."""
        summary = self._folder / SUMMARY
        rows = read_object(summary).get("rows")
        if not isinstance(rows, list):
            return []
        names = {Path(str(row["config"])).name for row in rows if isinstance(row, dict) and row.get("config")}
        files = [path for path in (self._folder / ROWS).glob("*.yaml") if path.name in names and path.is_file()]
        return [path for path in files if path.stat().st_mtime_ns <= summary.stat().st_mtime_ns]

    def _config_of_winner(self, winner: RowResult) -> RunConfig:
        """Returns the user's whole run with the winner's settings. It is a new run, which resumes nothing."""
        config = with_rate_factor(self._study.trainings[winner.name].full_config, winner.rate_factor or 1.0)
        return config.in_new_folder(config.run.name)

    def _text_of_winner(self, winner: RowResult) -> str:
        config = self._config_of_winner(winner)
        own, new = (each.model_dump(mode="json") for each in (self._study.conditions.own, config))
        changed = dict.fromkeys(
            section if own[section] is None or own[section].get("name") != new[section].get("name") else key
            for key, _, _ in difference(own, new)
            for section in [key.partition(".")[0]]
        )
        differs = f"It differs from the compared config in {', '.join(changed)}." if changed else "It is the compared config."
        return f"# The winner of `disttrain compare`: {winner.name}\n# {differs}\n{dump(config)}"

    def _command_of_winner(self, winner: RowResult) -> str:
        is_federated = self._study.trainings[winner.name].full_config.federated is not None
        words = ["disttrain", "federated" if is_federated else "train", str(self._folder / WINNER)]
        words += [] if is_federated else ["--workers", str(winner.workers)]
        beside = self._source.absolute().parent  # a config finds the modules beside it, and the winner is elsewhere
        files = (Path(getattr(module, "__dict__", {}).get("__file__") or "/") for module in list(sys.modules.values()))
        has_modules = beside != Path.cwd() and any(beside in file.parents[:2] for file in files)
        return f"PYTHONPATH={shlex.quote(os.path.relpath(beside))} " * has_modules + shlex.join(words)

    def _write_page(self) -> None:
        results, winner = self._results, self._results.winner
        headlines = []
        if winner is not None:
            headlines.append(Headline("Fastest to the loss of ddp", winner.name, _time(winner.seconds_to_ddp_loss)))
        if finished := [row for row in results.rows if row.loss is not None and row.is_comparable]:
            lowest = min(finished, key=lambda row: row.loss or 0.0)
            headlines.append(Headline("Lowest loss after equal steps", lowest.name, f"{lowest.loss:.4f}"))
        if results.noise is not None:
            headlines.append(Headline("Two seeds differ by", f"{results.noise:.2g}", "smaller differences in loss mean nothing"))
        write_comparison_page(
            self._folder / PAGE,
            title=f"{self._source.name} on {self._study.conditions.workers} workers",
            setting=self._setting,
            headlines=headlines,
            table=[COLUMNS, *map(cells_of, results.rows)],
            legend=LEGEND,
            winner=None if winner is None else winner.name,
            curves=[TimedCurve(row.name, row.curve if row.is_comparable else []) for row in results.rows],
            target=results[DDP].loss,
            notes=self._notes,
            command="" if winner is None else self._command_of_winner(winner),
        )

    def as_json(self) -> str:
        conditions, results, winner = self._study.conditions, self._results, self._results.winner
        figures: dict[str, Any] = {
            "finished": self._study.is_complete and not self._study.has_failures,
            "workers": conditions.workers,
            "bits_per_second": conditions.link.bits_per_second,
            "latency_seconds": conditions.link.latency_seconds,
            "step_seconds": self._study.trainings[DDP].step_seconds,
            "device": conditions.device,
            "steps": conditions.steps,
            "seeds": conditions.seeds,
            "searches_rates": conditions.searches,
            "noise": results.noise,
            "gain_of_doubling": results.gain_of_doubling,
            "winner": None if winner is None else winner.name,
            "winner_config": None if winner is None else str(self._folder / WINNER),
            "page": str(self._folder / PAGE),
            "notes": [f"{label}: {sentence}" for label, sentence in self._notes],
            "rows": list(map(asdict, results.rows)),
        }
        return to_json(COMPARISON.stamp | figures, indent=1)

    # --- the screen --------------------------------------------------------------------------------------------------

    def show(self, display: Display) -> None:
        display.say("")
        display.table(COLUMNS, list(map(cells_of, self._results.rows)))
        display.say(f"{LEGEND}\n")
        for label, sentence in self._notes:
            display.announce({label: sentence})
        winner = self._results.winner
        display.say("")
        display.announce(
            {"page": str(self._folder / PAGE), "train it": "" if winner is None else self._command_of_winner(winner)}
        )
