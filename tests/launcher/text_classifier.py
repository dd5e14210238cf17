"""An unseeded classifier of texts. CHANGES has the JSON of its noise, and of what a site does differently."""

import json
import os
import random
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, random_split

import anabranch

changes = json.loads(os.environ.get("CHANGES", "{}"))
device = changes.get("device", "cpu")
torch.set_num_threads(changes.get("threads", 1))
writer = random.Random(0)
words = [f"word{number}" for number in range(30)]
rows = [(writer.choices(words, k=12), writer.choice(["ash", "elm", "fir", "oak"])) for _ in range(240)]
classes = list({kind for _, kind in rows})
classes = classes[changes.get("classes", 0) :] + classes[: changes.get("classes", 0)]
vocabulary = {word: (number + changes.get("tokenizer", 0)) % len(words) for number, word in enumerate(words)}
own_generator = np.random.default_rng()


class Texts(Dataset):
    def __len__(self):
        return len(rows)

    def __getitem__(self, index):
        text, kind = rows[index]
        crops = {"none": lambda _: 0, "global": random.randrange, "unseeded": own_generator.integers}
        start = crops[changes.get("crops", "none")](4)
        path = str(Path.cwd()) if changes.get("paths") else ""
        tokens = torch.tensor([vocabulary[word] for word in text[start : start + 8]])
        return tokens, torch.linspace(0, 1, 8) ** changes.get("transform", 1), classes.index(kind), path


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(len(words), 32).requires_grad_(False)
        self.head = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Dropout(changes.get("dropout", 0)), nn.Linear(32, 4))

    def forward(self, tokens, emphasis):
        vectors = (self.embedding(tokens) * emphasis[..., None]).mean(1)
        return self.head(vectors + (0.1 * torch.randn_like(vectors) if changes.get("noise") else 0))


training, held_out = random_split(Texts(), [192, 48])
model = Model()
model.embedding.weight[:, 0] += changes.get("frozen", 0)
model.to(device)
optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
replica = anabranch.spread(model, optimizer)
loader = replica.prepare(DataLoader(training, 16, shuffle=True))
smoothing = float(os.environ.get("SMOOTHING", "0"))
for _ in range(4):
    for tokens, emphasis, labels, _ in loader:
        with torch.autocast(device, torch.bfloat16, enabled=bool(changes.get("bfloat16"))):
            scores = model(tokens.to(device), emphasis.to(device))
        loss = nn.functional.cross_entropy(scores.float(), labels.to(device), label_smoothing=smoothing)
        optimizer.zero_grad()
        (changes.get("constant", 1) * loss).backward()
        optimizer.step()
replica.finish()
result = {"held out": held_out.indices, "classes": classes, "smoothing": smoothing}
result |= {"weights": nn.utils.parameters_to_vector(model.parameters()).tolist()}
result |= {"later draws": [random.random(), np.random.random(), torch.rand(1).item()]}
Path("result.json").write_text(json.dumps(result))
