"""The text of `-h`. It needs no imports, so it appears at once.

A summary has at most 24 lines of 80 columns. `--help` repeats its usage line and its examples.
"""

OVERVIEW = """\
Train one PyTorch model on machines in several places, and end sooner.
  anabranch host          run your training command, and let other machines join
  anabranch join          train as another site of such a job
  anabranch check         test on one machine whether a second would help
  anabranch plan          predict whether more machines help, and give commands
  anabranch train         train a model alone, on several workers, or as a site
  anabranch coordinator   run only the meeting point of a job's sites
  anabranch invite        make a site's token; `anabranch revoke` ends it
  anabranch status        show the sites of a running job, and its loss
  anabranch predict       predict classes or values for new data
  anabranch evaluate      evaluate a trained model on its test set or other data
  anabranch sample        generate images (DBN) or text (language model)
  anabranch export        export a model for PyTorch, transformers or ONNX
  anabranch runs          list runs; --clean deletes unneeded checkpoints
  anabranch report        write an HTML report for one or more runs
  anabranch compare       find the best strategy for your model and cluster
  anabranch simulate      measure scaling on 1, 2, 4, … simulated workers
  anabranch split         estimate the speed-up from model parallelism
  anabranch reproduce     reproduce a paper's tables and figures
  anabranch calibrate     measure this machine and write a cluster file
  anabranch doctor        check the installation and suggest fixes
Examples:
  anabranch host --try-sites 2 -- trl sft --config job.yaml
More: anabranch COMMAND -h, anabranch COMMAND --help, anabranch --version
"""

SUMMARIES = {
    "host": """\
usage: anabranch host [OPTIONS] -- COMMAND
Run a training command as the first site of a job, and print how others join.

  COMMAND              `anabranch train`, a script with `spread`, or a program
                       with the Trainer of transformers or Lightning
  --try-sites N        try it with N sites on this machine
  --address HOST:PORT  where the other sites reach this machine
  --invite N           number of tokens to print; default: 1
  --send PATH          send that too; --send-nothing keeps all files here
  --start-sites N      wait for that many sites before the first step
  --strategy NAME      default: exact steps; auto is faster on a slow link
  --token-file FILE    use a coordinator that runs elsewhere
  --no-check           begin a new job without `anabranch check`
  --resume, --new      continue or leave an unfinished job, if `host` asks

The same command resumes the job, with the same tokens.

Examples:
  anabranch host --try-sites 2 -- anabranch train book.txt --model gpt
  anabranch host -- trl sft --config job.yaml
  anabranch host --address hub.example.org:29400 --invite 3 -- python train.py

All options: anabranch host --help
""",
    "check": """\
usage: anabranch check [OPTIONS] -- COMMAND
Say whether more machines would give a command's result, and how much sooner.

  COMMAND         any that `anabranch host` takes; it runs for a few steps
  --upload RATE   upload rate of each machine, such as 40Mbit/s
  --latency TIME  one-way latency between the machines, such as 15ms
  --json          print the figures as JSON

The exit code is 1 if the result would differ.

Examples:
  anabranch check -- trl sft --config job.yaml
  anabranch check --upload 40Mbit/s --latency 15ms -- python train.py

All options: anabranch check --help
""",
    "coordinator": """\
usage: anabranch coordinator [--keys DIR | --no-keys] [--listen HOST:PORT]
Host the meeting point of a job whose sites start separately, and show them.

  --keys DIR          the folder of its certificate and tokens; default: keys
  --no-keys           take the direct path, without tokens
  --listen HOST:PORT  default: 0.0.0.0:29400, or without keys 127.0.0.1:29400

With keys, sites connect only outward, each with a token. Without, they connect
to each other unencrypted, which needs a private network or a VPN.
The coordinator stores no weights, and can be restarted at any time.

Examples:
  anabranch coordinator
  anabranch invite east --address hub.example.org:29400 > east.token
  anabranch train book.txt --model gpt --token-file east.token
  anabranch coordinator --no-keys --listen 10.0.0.1:29400   in a private network

All options: anabranch coordinator --help
""",
    "invite": """\
usage: anabranch invite NAME [--keys DIR] [--address HOST:PORT] [--read-only]
Print a token with which a site joins a coordinator that has keys.

  NAME         name of the site; 0/2 also selects the first half of the data
  --keys DIR   those of `anabranch coordinator`; default: this folder's `host`
  --address    HOST:PORT of the coordinator, which the site then need not type
  --read-only  a token for the status page, which cannot join the job
  --lasting    a token for all jobs of this folder's `host`; takes --internet

Examples:
  anabranch invite west --lasting --internet
  anabranch invite east --keys keys --address hub.example.org:29400 > east.token
  anabranch invite monitor --keys keys --read-only

All options: anabranch invite --help
""",
    "join": """\
usage: anabranch join TOKEN [-- COMMAND | DATA [OPTIONS]]
Train as one more site of a job that someone starts with `host` or `train`.

  TOKEN           a token from `anabranch host` or `invite`, or its file
                  Alone, it fetches the host's command and files.
  --yes           run that command without asking
  --install       install its packages without asking, apart from your own
  COMMAND         a command of your own, which runs here as the site
  DATA            for a job of `train`: this site's text, table or images
  --device NAME   cpu or cuda; default: a GPU if there is one
  --batch-size N  a batch of its own, or a limit if the job splits its batches
  --out DIR       run directory; default: runs/NAME, with the token's name
  --model NAME    only if the job's model is a local folder or your own code

The site waits for the job, and adopts its options. The same command resumes.

Examples:
  anabranch join west.token
  anabranch join west.token -- trl sft --config job.yaml
  anabranch join west.token book.txt
  torchrun --nproc-per-node 4 -m anabranch join west.token book.txt

More: anabranch join --help
""",
    "revoke": """\
usage: anabranch revoke NAME [--keys DIR]
End the tokens of a name, and remove that site from the running job.

  NAME        the name that was passed to `anabranch invite`
  --keys DIR  those of `anabranch coordinator`; default: this folder's `host`

Examples:
  anabranch revoke east --keys keys

All options: anabranch revoke --help
""",
    "status": """\
usage: anabranch status [TOKEN_FILE | ADDRESS] [--token-file FILE] [--json]
Show the sites of a job, its loss by round, and why sites were dropped.

  ADDRESS            https://HOST:PORT or HOST:PORT; default: the token's
  --token-file FILE  a token, for https; default: $ANABRANCH_TOKEN
  --json             print JSON

Without any of these, it shows the job of this folder's `anabranch host`.

Examples:
  anabranch status east.token
  anabranch status https://hub.example.org:29400 --token-file monitor.token
  anabranch status 10.0.0.1:29400

All options: anabranch status --help
""",
    "train": """\
usage: anabranch train [DATA] [OPTIONS]
Train a model and evaluate it.

  DATA             a table (.csv), an image directory, a text file or mnist
  --target COLUMN  column to predict (classification or regression)
  --model NAME     mlp, cnn, dbn, gpt, 7B, hf:NAME or module:function
  --epochs N       passes over the data; see also --max-steps, --max-seconds
  --lr RATE        learning rate; like --batch-size, chosen for you by default
  --workers N      number of workers
  --strategy NAME  averaging (local SGD), allreduce (DDP), diloco and others
  --backend NAME   simulated, or real processes: mpi, torch (torch.distributed)
  --device NAME    cpu or cuda
  --out DIR        run directory, for `anabranch predict` and other commands
  --resume DIR     resume a run that was stopped or killed
  --token-file F   train as a site of a job; see also --join, --split-batches

Examples:
  anabranch train houses.csv --target price --out runs/houses
  anabranch train mnist --model cnn --workers 8 --strategy allreduce
  anabranch train book.txt --model gpt --token-file me.token --start-sites 2
  mpirun -n 4 anabranch train mnist --model mlp

More: anabranch train --help, or --help TOPIC, such as diloco, sites or all
""",
    "simulate": """\
usage: anabranch simulate [DATA] [OPTIONS]
Train with several numbers of workers on a simulated cluster.

  DATA                 a table (.csv), an image directory, a text file or mnist
  --model NAME         mlp, cnn, dbn, gpt, 7B, hf:NAME or module:function
  --strategy NAME      averaging (local SGD), allreduce (DDP), diloco and others
  --workers LIST       numbers of workers, such as 1,2,4,8
  --cluster NAME|FILE  ethernet-1g, ethernet-25g, h100 and others, or a file
  --tasks-per-node N   workers per node; see also --nodes
  --bandwidth RATE     speed of the network, such as 1Gbit/s; see also --latency
  --timing-only        predict times without training, for thousands of workers
  --target-error 0.05  also report the time to reach this test error
  --out DIR            directory for the results and the report

Examples:
  anabranch simulate --workers 1,2,4,8
  anabranch simulate --cluster ethernet-1g --tasks-per-node 1 \\
      --strategy allreduce --target-error 0.1
  anabranch simulate mnist --cluster infiniband-hdr --workers 64,256,1024 \\
      --timing-only

More: anabranch simulate --help, or --help TOPIC, such as diloco, data or all
""",
    "plan": """\
usage: anabranch plan [OPTIONS]
Predict the time, traffic and memory of each strategy on a cluster.

  --model MODEL        a size such as 7B, transformer:KEY=VALUE,..., hf:NAME or
                       module:function
  --tokens N           training budget, such as 300B; see also --steps
  --cluster NAME|FILE  h100, a100, v100, ethernet-10g and others, or a file
  --gpus N             GPUs in total; see also --nodes
  --sites N            sites that share the GPUs
  --bandwidth RATE     link between the sites or nodes; see also --latency
  --strategies LIST    comma-separated strategies; by default, a search
  --comparison DIR     take the steps to the target from `anabranch compare`
  --out DIR            directory for the plan, its report and its scripts

Examples:
  anabranch plan --model 1B --tokens 20B --cluster h100 --gpus 64
  anabranch plan --model 7B --tokens 1T --cluster h100 --sites 8 --gpus 64 \\
      --bandwidth 10Gbit/s --latency 50ms
  anabranch plan --model transformer:layers=24,hidden=2048 --steps 10000 \\
      --cluster a100 --nodes 4 --strategies "allreduce,diloco --every 100"

More: anabranch plan --help
""",
    "split": """\
usage: anabranch split --model MODEL [OPTIONS]
Estimate the step time of a network that is sharded across simulated ranks.

  --model MODEL        a model with all layer sizes, such as mlp:784-500-10
  --ranks LIST         numbers of ranks, such as 1,2,4,8
  --parallelism KIND   tensor, pipeline or hybrid; see also --microbatches
  --cluster NAME|FILE  ethernet-25g, infiniband-hdr and others, or a file
  --memory SIZE        memory per process, such as 8GB
  --out DIR            directory for the plots and the report

Examples:
  anabranch split --model mlp:784-8000-8000-10
  anabranch split --model mlp:784-30000-30000-10 --ranks 8 --memory 8GB
  anabranch split --model mlp:784-8000-8000-10 --ranks 1,2,3 \\
      --parallelism pipeline --microbatches 8
  anabranch split --model cnn:3x200x200-local8@18s2-local8@10-100 \\
      --cluster infiniband-hdr --ranks 1,4,16 --out sharded

More: anabranch split --help
""",
    "compare": """\
usage: anabranch compare [DATA] [OPTIONS]
Find the best strategy for a model, dataset and cluster.

  DATA                 a table (.csv), an image directory, a text file or mnist
  --target COLUMN      column to predict (classification or regression)
  --model NAME         mlp, cnn, dbn, gpt, 7B, hf:NAME or module:function
  --strategies LIST    comma-separated names or module:Class, with their options
  --workers N          number of workers
  --cluster NAME|FILE  ethernet-1g, ethernet-25g, h100 and others, or a file
  --tasks-per-node N   workers per node; see also --sites and --bandwidth
  --seeds N            runs per strategy
  --budget N           learning rates to try per strategy
  --timing-only        rank by predicted time, without training
  --out DIR            directory for the results and the report

Examples:
  anabranch compare houses.csv --target price --workers 8
  anabranch compare mnist --cluster ethernet-1g --tasks-per-node 1
  anabranch compare --strategies "allreduce,diloco --every 16,easgd"
  anabranch compare --timing-only --workers 16 --tasks-per-node 1

More: anabranch compare --help, or --help TOPIC, such as diloco, data or all
""",
    "reproduce": """\
usage: anabranch reproduce PAPER [OPTIONS]
Rerun a paper's experiment and compare the results with the published ones.

  PAPER           alowaisheq2015, chilimbi2014, coates2013, dean2012,
                  degrazia2012, douillard2025, douillard2026, dziwulski2016,
                  ma2014 or melchior2016
  --quick         run a shorter version that takes minutes
  --backend NAME  simulated, or mpi to also measure real runs
  --jobs N        runs to execute in parallel
  --out DIR       output directory; repeat the command to resume

Examples:
  anabranch reproduce alowaisheq2015 --quick
  anabranch reproduce dean2012 --quick
  anabranch reproduce coates2013
  anabranch reproduce degrazia2012 --quick --dtype auto
  anabranch reproduce ma2014 --quick --backend simulated   needs no MPI
  anabranch reproduce ma2014 --jobs 2                      half an hour
  anabranch reproduce degrazia2012 --dtype bf16-mixed      hours

More: anabranch reproduce --help
""",
    "runs": """\
usage: anabranch runs [DIR] [OPTIONS]
List the runs in a directory and its subdirectories, newest last.

  DIR      directory to search, by default runs
  --clean  delete the checkpoints of finished runs, and runs that saved none
  --yes    skip the confirmation of --clean

Examples:
  anabranch runs
  anabranch runs experiments --clean

More: anabranch runs --help
""",
    "report": """\
usage: anabranch report DIR [DIR ...] [OPTIONS]
Write an HTML report for a run, simulation, plan, comparison or reproduction.

  DIR              a directory of results, or several run directories
  --out FILE.html  file to write, by default report.html

Examples:
  anabranch report runs/houses
  anabranch report runs/first runs/second --out both.html

More: anabranch report --help
""",
    "predict": """\
usage: anabranch predict RUN DATA [OPTIONS]
Predict classes or values for new data, and write them as CSV or Parquet.

  RUN             directory that `anabranch train` wrote
  DATA            a table, an array file, an image or a directory of images
  --out FILE      .csv or .parquet file to write, by default RUN/predictions.csv
  --keep COLUMNS  columns of DATA to copy to the output, such as identifiers

Examples:
  anabranch predict runs/houses new.csv --out prices.csv
  anabranch predict runs/houses new.csv --keep id --out prices.parquet
  anabranch predict runs/pets images/

More: anabranch predict --help
""",
    "evaluate": """\
usage: anabranch evaluate RUN [OPTIONS]
Evaluate a trained model.

  RUN               directory that `anabranch train` wrote
  --data NAME|PATH  other labeled data to evaluate on
  --part NAME       train, validation or test
  --mistakes N      number of worst predictions to show
  --json FILE.json  also write the metrics to this file

Examples:
  anabranch evaluate RUN                  evaluate on the held-out set
  anabranch evaluate RUN --mistakes 10    show the ten worst predictions
  anabranch evaluate RUN --data more.csv  evaluate on other labeled data

More: anabranch evaluate --help
""",
    "sample": """\
usage: anabranch sample RUN [OPTIONS]
Generate images or table rows from a DBN, or text from a language model.

  RUN               directory that `anabranch train` wrote
  --count N         number of images, rows or texts
  --class NAME|all  class to generate
  --prompt TEXT     text that a language model continues; see also --length
  --seed N          random seed
  --out FILE        .png, .csv, .parquet or .txt file to write

Examples:
  anabranch sample RUN               64 images of any class
  anabranch sample RUN --class 3     64 images of class 3
  anabranch sample RUN --class all   8 images per class, one row each
  anabranch sample RUN --layer 1     sample from the lowest RBM only
  anabranch sample RUN --out a.csv   64 rows like those of the training table
  anabranch sample RUN --prompt It   text that begins with "It"

More: anabranch sample --help
""",
    "export": """\
usage: anabranch export RUN [OPTIONS]
Export a trained model so that it runs without Anabranch.

  RUN            directory that `anabranch train` wrote
  --format NAME  safetensors or onnx
  --out PATH     file or folder to write, by default in the run directory

Examples:
  anabranch export RUN                 a state dict, and the code that loads it
  anabranch export RUN --out trained   of a transformer: for from_pretrained
  anabranch export RUN --format onnx   an ONNX model

More: anabranch export --help
""",
    "calibrate": """\
usage: anabranch calibrate [OPTIONS]
Measure this machine's training speed and MPI communication.

  --out FILE.toml  cluster file to write, by default cluster.toml
  --quick          measure coarsely, in seconds instead of two minutes
  --ranks LIST     numbers of MPI ranks to measure
  --overwrite      replace the file if it exists

Examples:
  anabranch calibrate               one process, 2 ranks, more ranks than cores
  anabranch calibrate --quick
  mpirun -n 8 anabranch calibrate   these ranks, on one or more nodes

More: anabranch calibrate --help
""",
    "doctor": """\
usage: anabranch doctor [TOKEN_FILE] [OPTIONS]
Check the installation and suggest a fix for each problem.

  --json FILE.json  also write all details to this file
  --no-self-test    start no MPI ranks
  --join ADDRESS    instead check a coordinator, and measure the link to it

Examples:
  anabranch doctor
  anabranch doctor --json doctor.json   for a bug report
  anabranch doctor --no-self-test       on a login node
  anabranch doctor east.token           the way to its coordinator
  anabranch doctor --join https://hub.example.org:29400 --token-file east.token

More: anabranch doctor --help
""",
}
"""The summary of each command, by name."""
