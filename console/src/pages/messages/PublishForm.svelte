<p>Not built yet</p>
