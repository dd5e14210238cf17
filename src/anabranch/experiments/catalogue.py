"""Registry of the papers that `anabranch reproduce` can run, keyed by their command-line names."""

from anabranch.experiments.paper import Paper
from anabranch.experiments.papers.alowaisheq2015 import Alowaisheq2015
from anabranch.experiments.papers.chilimbi2014 import Chilimbi2014
from anabranch.experiments.papers.coates2013 import Coates2013
from anabranch.experiments.papers.dean2012.experiment import Dean2012
from anabranch.experiments.papers.degrazia2012.experiment import DeGrazia2012
from anabranch.experiments.papers.douillard.experiment import Douillard2025, Douillard2026
from anabranch.experiments.papers.dziwulski2016 import Dziwulski2016
from anabranch.experiments.papers.ma2014.experiment import Ma2014
from anabranch.experiments.papers.melchior2016 import Melchior2016

PAPERS: dict[str, Paper] = {
    "degrazia2012": DeGrazia2012(),
    "alowaisheq2015": Alowaisheq2015(),
    "ma2014": Ma2014(),
    "dean2012": Dean2012(),
    "coates2013": Coates2013(),
    "dziwulski2016": Dziwulski2016(),
    "chilimbi2014": Chilimbi2014(),
    "melchior2016": Melchior2016(),
    "douillard2025": Douillard2025(),
    "douillard2026": Douillard2026(),
}
