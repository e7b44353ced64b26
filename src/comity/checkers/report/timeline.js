// The timeline ---------------------------------------------------------------------------------------------------
const view=el("view"),map=el("map"),g=view.getContext("2d"),m=map.getContext("2d");
const TOP=26,ROW=40,BAR=24,FONT='12.5px system-ui,-apple-system,"Segoe UI",Roboto,"DejaVu Sans",sans-serif';
let taken=[],LEFT=112,from=0,to=1,scrolled=0,shownRows=[],rowAt=new Map,width=800,height=300,hits=null,density=null,queued=false,crowded=false;
el("timeline").hidden=!N;map.hidden=D.events<=60;view.style.borderRadius=map.hidden?"8px":"";
if(N<D.total)el("cut").textContent=number(N)+" of "+number(D.total)+" operations, around the first finding";
el("clock").hidden=!O.begun;

function arrange(onlyWitness){
 shownRows=[...rows.keys()].filter(r=>!onlyWitness||inRow.has(r));if(!shownRows.length)shownRows=[...rows.keys()];
 rowAt=new Map(shownRows.map((r,place)=>[r,place]));el("only").setAttribute("aria-pressed",onlyWitness);
 el("only").hidden=!inRow.size||inRow.size===D.processes.length;
 height=TOP+Math.min(Math.max(shownRows.length,2),13)*ROW+6;view.style.height=height+"px";scrolled=0;density=null;resize()}
function resize(){
 const d=devicePixelRatio||1;width=view.clientWidth||800;LEFT=width<560?80:112;
 view.width=width*d;view.height=height*d;map.width=width*d;map.height=38*d;
 g.setTransform(d,0,0,d,0,0);m.setTransform(d,0,0,d,0,0);density=null;draw()}
const X=p=>LEFT+(p-from)/(to-from)*(width-LEFT);
const position=x=>from+(x-LEFT)/(width-LEFT)*(to-from);
const maxScroll=()=>Math.max(0,shownRows.length*ROW-(height-TOP-6));
function scrollTo(y){scrolled=Math.max(0,Math.min(maxScroll(),y))}
function show(a,b){
 const least=byTime?2:3,most=axisEnd*1.06+2;let size=Math.min(Math.max(b-a,least),most),middle=(a+b)/2;
 middle=Math.max(0,Math.min(axisEnd,middle));from=middle-size/2;to=middle+size/2;hideTip();draw()}
function draw(){if(!queued){queued=true;requestAnimationFrame(()=>{queued=false;paint();paintMap()})}}

function linearize(){
 // Give each ordered operation a linearization point inside its bar and after the previous point.
 points=[];if(!order.length)return;
 let end=0;for(const i of order)end=Math.max(end,S[i],O.outcomes[i]==="o"?E[i]:0);
 const latest=[];let bound=end;
 for(let n=order.length-1;n>=0;n--){const i=order[n];bound=Math.min(bound,O.outcomes[i]==="o"?E[i]:end);latest[n]=bound}
 let before=-1;
 order.forEach((i,n)=>{const low=Math.max(before,S[i]);before=low+Math.max(0,latest[n]-low)*.35;points.push(before)})}

function ticks(){
 const rough=(to-from)/Math.max(2,(width-LEFT)/110),power=10**Math.floor(Math.log10(rough));
 let step=[1,2,5,10].map(k=>k*power).find(s=>s>=rough);if(!byTime)step=Math.max(1,step);
 const list=[];for(let t=Math.ceil(Math.max(0,from)/step)*step;t<=Math.min(to,axisEnd);t+=step)list.push(t);
 return [list,step]}
function clock(us,step){
 if(us===0)return "0";
 const [unit,size]=step>=1e6||us>=1e7?["s",1e6]:step>=1e3||us>=1e4?["ms",1e3]:["µs",1];
 const digits=Math.max(0,Math.min(6,Math.ceil(-Math.log10((step||size/100)/size)-1e-9)));
 return number(+(us/size).toFixed(digits))+" "+unit}

function bar(i,y){
 const s=S[i],e=E[i];if(e<from||s>to)return;
 const left=Math.max(X(s),LEFT-12),right=Math.max(Math.min(X(e),width+12),left+2),w=right-left,h=BAR,o=O.outcomes[i];
 const bad=stuck.has(i),mine=marked.has(i),faded=hits?!hits.has(i):chosen&&marked.size&&!mine;
 g.globalAlpha=faded?hits?.22:.6:1;
 if(w<=3&&i!==picked&&i!==hover&&(!rank.has(i)||crowded)){
  g.fillStyle=colour(bad?"bad":mine?"accent":"edge");g.fillRect(left,y,w,h);g.globalAlpha=1;return}
 g.beginPath();if(w>8)g.roundRect(left,y,w,h,5);else g.rect(left,y,w,h);
 g.fillStyle=colour(bad?"bad-soft":mine?"accent-soft":"bar");
 if(o==="f")g.fillStyle=colour("paper");
 else if(o==="o"&&w<=5&&!mine)g.fillStyle=colour("edge");
 if(o==="i"){const fade=g.createLinearGradient(left,0,right,0);fade.addColorStop(0,g.fillStyle);fade.addColorStop(1,colour("paper"));g.fillStyle=fade}
 g.fill();
 if(w>5||mine){g.lineWidth=bad||mine?1.6:1;g.strokeStyle=colour(bad?"bad":mine?"accent":"edge");
  if(o!=="o")g.setLineDash([4,3]);g.stroke();g.setLineDash([])}
 if(i===picked||i===hover){g.lineWidth=2.4;g.strokeStyle=colour("ink");g.stroke()}
 const n=rank.get(i),size=n?Math.max(9,g.measureText(n).width/2+5):0;let x=Math.max(left,LEFT)+7;
 const above=n&&w<2*size+10;
 if(above&&!crowded&&left>=LEFT&&left<width){g.fillStyle=colour("accent");g.font="bold 11"+FONT.slice(4);
  g.fillText(n,(left+right-g.measureText(n).width)/2,y-2.5);g.font=FONT}
 if(w>22){
  if(n&&!above){g.beginPath();g.roundRect(x-3,y+3,size*2-2,h-6,8);
   g.fillStyle=colour("accent");g.fill();g.fillStyle=colour("paper");g.fillText(n,x-3+size-1-g.measureText(n).width/2,y+h/2+4.5);x+=size*2}
  // Fit the label inside the bar, condensed if necessary; else put it after the bar; else truncate it.
  let text=(bad?"✕ ":"")+label(i),room=Math.min(right,width)-x-5,all=g.measureText(text).width;
  if(all*.86>room){
   const next=NEXT[i]<0?width:Math.min(X(S[NEXT[i]]),width);
   if(right+all+12<next){x=right+6;room=all}else{text=fit(text,room,bad?5:3);all=g.measureText(text).width}}
  if(text){g.fillStyle=colour(bad?"bad":o==="f"?"dim":"ink");g.fillText(text,x,y+h/2+4.5,Math.max(1,room));
   taken.push([x,y+4,Math.min(all,room),16])}}
 g.globalAlpha=1}

function paint(){
 taken=[];g.clearRect(0,0,width,height);g.font=FONT;g.textBaseline="alphabetic";
 const perPixel=(to-from)/(width-LEFT),first=Math.floor(scrolled/ROW),last=Math.min(shownRows.length,first+Math.ceil((height-TOP)/ROW)+1);
 const [marks,step]=ticks();
 crowded=search(points,p=>p>to)-search(points,p=>p>=from)>300;
 g.strokeStyle=colour("line");g.lineWidth=1;
 for(const t of marks){const x=Math.round(X(t))+.5;if(x<LEFT)continue;g.beginPath();g.moveTo(x,TOP-4);g.lineTo(x,height);g.stroke()}
 g.save();g.beginPath();g.rect(0,TOP-5,width,height);g.clip();
 for(const [place,,time] of D.faults){const p=byTime?time:place;if(p<from||p>to||p<0)continue;
  g.fillStyle=colour("maybe");g.fillRect(X(p)-.75,TOP,1.5,height)}
 for(let v=first;v<last;v++){
  const row=rows[shownRows[v]],y=TOP+v*ROW-scrolled+(ROW-BAR)/2;
  g.fillStyle=colour("line");g.fillRect(LEFT,TOP+(v+1)*ROW-scrolled-.5,width-LEFT,1);
  let j=search(row,i=>E[i]>=from);
  while(j<row.length&&S[row[j]]<=to){
   const i=row[j];
   if(E[i]-S[i]<1.5*perPixel&&j+1<row.length&&S[row[j+1]]-S[i]<2*perPixel){
    // Bars narrower than a pixel: draw one block, and skip to the first operation after it.
    const until=S[i]+2*perPixel,k=Math.max(j+1,search(row,o=>S[o]>=until)),x=X(S[i]);
    g.globalAlpha=hits?.2:chosen&&marked.size?.6:1;g.fillStyle=colour("edge");
    g.fillRect(Math.max(x,LEFT),y,Math.max(1.5,Math.min(X(E[row[k-1]])-x,2.2)),BAR);g.globalAlpha=1;j=k;continue}
   bar(i,y);j++}
  const mine=inRow.get(shownRows[v])??[];let drawn=-9;
  for(let j=search(mine,i=>E[i]>=from);j<mine.length&&S[mine[j]]<=to;j++){
   const i=mine[j],x=X(S[i]);if(x-drawn<2&&X(E[i])-drawn<3&&!stuck.has(i))continue;
   bar(i,y);drawn=x}}
 if(hits){let hitsDrawn=0;for(const i of hits){const v=rowAt.get(O.row[i]);if(v===undefined||v<first||v>=last||E[i]<from||S[i]>to)continue;
  if(++hitsDrawn>3000)break;bar(i,TOP+v*ROW-scrolled+(ROW-BAR)/2)}}
 lineOfOrder();arrows();
 g.fillStyle=colour("paper");g.fillRect(0,TOP,LEFT-1,height);g.fillStyle=colour("line");g.fillRect(LEFT-1,0,1,height);
 for(let v=first;v<last;v++){
  const r=shownRows[v],name=D.processes[r],text=/^-?\d+$/.test(name)?"process "+name:name;
  g.fillStyle=colour(inRow.has(r)?"ink":"dim");g.fillText(fit(text,LEFT-18),10,TOP+v*ROW-scrolled+ROW/2+4)}
 g.restore();
 g.fillStyle=colour("dim");g.fillText(byTime?"time":"event",10,17);
 for(const t of marks){const x=X(t);if(x<LEFT-2)continue;const text=byTime?clock(t,step):number(t);
  const w=g.measureText(text).width;g.fillText(text,Math.min(Math.max(x-w/2,LEFT+2),width-w-3),17)}
 if(maxScroll()){const all=shownRows.length*ROW,part=height-TOP;g.fillStyle=colour("edge");
  g.fillRect(width-5,TOP+scrolled/all*part,4,Math.max(18,part/all*part))}
 el("count").textContent=hits?many(hits.size,"operation")+" found":
  chosen&&marked.size?many(marked.size,"operation")+" of the witness marked":""}
function fit(text,room,least=1){
 const all=g.measureText(text).width;if(all<=room)return text;
 let n=Math.floor(text.length*room/all);while(n>0&&g.measureText(text.slice(0,n)+"…").width>room)n--;
 return n<least?"":text.slice(0,n)+"…"}
const middleOf=i=>TOP+rowAt.get(O.row[i])*ROW-scrolled+ROW/2;

function lineOfOrder(){
 if(!order.length)return;
 const y=i=>middleOf(i)+BAR/2;let pen=false;
 // Points are sorted: draw the visible ones, plus one on each side to connect the line.
 const first=Math.max(0,search(points,p=>p>=from)-1),end=Math.min(order.length,search(points,p=>p>to)+1);
 g.strokeStyle=g.fillStyle=colour("accent");g.lineWidth=1.6;g.globalAlpha=.85;g.lineJoin="round";
 if(!crowded){
  g.beginPath();
  for(let n=first;n<end;n++){const i=order[n];if(!rowAt.has(O.row[i])){pen=false;continue}
   const x=Math.max(-4000,Math.min(width+4000,X(points[n])));pen?g.lineTo(x,y(i)):g.moveTo(x,y(i));pen=true}
  g.stroke();
  for(let n=first;n<end;n++){const i=order[n];if(!rowAt.has(O.row[i]))continue;
   g.beginPath();g.arc(X(points[n]),y(i),3.2,0,7);g.fill()}}
 const last=order.at(-1),x0=X(points.at(-1));g.strokeStyle=g.fillStyle=colour("bad");
 if(rowAt.has(O.row[last]))for(const i of [...stuck].slice(0,6)){if(!rowAt.has(O.row[i]))continue;
  const low=Math.max(points.at(-1),S[i]),x=X(Math.min(E[i],low+Math.max(0,E[i]-low)*.2));
  const edge=middleOf(i)+(y(last)<middleOf(i)?-1:1)*BAR/2;
  g.setLineDash([5,4]);g.beginPath();g.moveTo(x0,y(last));g.lineTo(x,edge);g.stroke();g.setLineDash([]);
  g.lineWidth=2.2;g.beginPath();g.moveTo(x-4,edge-4);g.lineTo(x+4,edge+4);g.moveTo(x+4,edge-4);g.lineTo(x-4,edge+4);g.stroke();g.lineWidth=1.6}
 g.globalAlpha=1}

function arrows(){
 if(!chosen||chosen.cycle.length>12)return;
 // Lay out all lines first, so that no label is placed on another arrow's line.
 const labels=[];
 chosen.cycle.forEach((e,n)=>{
  const a=at(e[0]),b=at(e[1]);if(a===undefined||b===undefined||!rowAt.has(O.row[a])||!rowAt.has(O.row[b]))return;
  const cut=x=>Math.max(LEFT+4,Math.min(width-4,x)),half=BAR/2,share=(n+1)/(chosen.cycle.length+1);
  const [l1,r1,l2,r2]=[S[a],E[a],S[b],E[b]].map(p=>cut(X(p))),left=Math.max(l1,l2),right=Math.min(r1,r2);
  const same=O.row[a]===O.row[b],near=Math.abs(rowAt.get(O.row[a])-rowAt.get(O.row[b]))===1;
  let x1,x2,y1=middleOf(a),y2=middleOf(b),bendX,bendY;
  if(right-left>40)x1=x2=same||near?left+(right-left)*share*.8:right-Math.min(30,(right-left)*.1);
  else if(l2>r1-40){x1=r1-Math.min(14,(r1-l1)/3);x2=l2+Math.min(14,(r2-l2)/3)}
  else{x1=l1+Math.min(14,(r1-l1)/3);x2=r2-Math.min(14,(r2-l2)/3)}
  if(same){y1-=half;y2-=half;bendX=(x1+x2)/2;bendY=y1-18}
  else{const down=y2>y1?1:-1;y1+=down*half;y2-=down*(half+1);const far=Math.hypot(x2-x1,y2-y1),bow=far>70?Math.min(44,far*.2)/far:0;
   bendX=(x1+x2)/2-(y2-y1)*bow;bendY=(y1+y2)/2+(x2-x1)*bow}
  const ink=colour(tone(e[2])==="rw"?"bad":tone(e[2])==="time"?"dim":"accent");
  g.strokeStyle=g.fillStyle=ink;g.lineWidth=2;g.beginPath();g.moveTo(x1,y1);g.quadraticCurveTo(bendX,bendY,x2,y2);g.stroke();
  const turn=Math.atan2(y2-bendY,x2-bendX);g.beginPath();g.moveTo(x2,y2);
  g.lineTo(x2-9*Math.cos(turn-.42),y2-9*Math.sin(turn-.42));g.lineTo(x2-9*Math.cos(turn+.42),y2-9*Math.sin(turn+.42));g.fill();
  if(near)taken.push([Math.min(x1,x2)-4,Math.min(y1,y2),Math.abs(x2-x1)+8,Math.abs(y2-y1)]);
  labels.push(()=>{
   const text=(n+1)+". "+e[2]+(e[3]?" "+fit(e[3],90):"");g.font="bold 11.5"+FONT.slice(4);const w=g.measureText(text).width+10;
   const on=t=>[(1-t)*(1-t)*x1+2*t*(1-t)*bendX+t*t*x2,(1-t)*(1-t)*y1+2*t*(1-t)*bendY+t*t*y2];
   const free=([x,y])=>x-w/2>=LEFT&&x+w/2<=width&&!taken.some(b=>x-w/2<b[0]+b[2]&&b[0]<x+w/2&&y-8<b[1]+b[3]&&b[1]<y+8);
   let [x,y]=on(.5);
   if(near&&Math.abs(x2-x1)<w){const aside=w/2+6+Math.abs(x2-x1)/2;x+=free([x+aside,y])||!free([x-aside,y])?aside:-aside}
   else if(!same)[x,y]=[.5,.4,.6,.3,.7,.2,.8,.1,.9].map(on).find(free)??[x,y];
   taken.push([x-w/2,y-8,w,16]);
   g.fillStyle=colour("paper");g.beginPath();g.roundRect(x-w/2,y-7.5,w,15,7);g.fill();
   g.fillStyle=ink;g.fillText(text,x-w/2+5,y+4);g.font=FONT})});
 for(const draw of labels)draw()}

function paintMap(){
 if(map.hidden)return;
 if(!density){
  const bins=density=new Float32Array(Math.max(1,Math.ceil(width-LEFT)));
  for(const r of shownRows)for(const i of rows[r])bins[Math.min(bins.length-1,Math.floor(S[i]/axisEnd*bins.length))]++}
 const most=density.reduce((a,b)=>Math.max(a,b),1),h=38,scale=p=>LEFT+p/axisEnd*(width-LEFT);
 m.clearRect(0,0,width,h);m.font=FONT;m.fillStyle=colour("dim");m.fillText("everything",10,24);
 m.fillStyle=colour("edge");for(let b=0;b<density.length;b++)if(density[b]){const y=Math.max(2,density[b]/most*26);m.fillRect(LEFT+b,h-3-y,1,y)}
 m.fillStyle=colour("maybe");for(const [place,,time] of D.faults){const p=byTime?time:place;if(p>=0)m.fillRect(scale(p),0,1,h)}
 for(const i of witness){m.fillStyle=colour(stuck.has(i)||chosen.cycle.length?"bad":"accent");m.fillRect(scale(S[i])-1,stuck.has(i)?0:h-12,2.5,stuck.has(i)?h:12)}
 const a=Math.max(LEFT,scale(from)),b=Math.min(width,scale(to));
 m.globalAlpha=.16;m.fillStyle=colour("accent");m.fillRect(a,0,Math.max(3,b-a),h);m.globalAlpha=1;
 m.strokeStyle=colour("accent");m.lineWidth=1.5;m.strokeRect(a+.75,.75,Math.max(3,b-a-1.5),h-1.5)}

// Find the operation under the pointer: the row by division, the operation by binary search.
function operationAt(x,y){
 if(x<LEFT||y<TOP)return -1;
 const r=shownRows[Math.floor((y-TOP+scrolled)/ROW)];if(r===undefined)return -1;
 const p=position(x),slack=6*(to-from)/(width-LEFT),away=i=>p<S[i]?S[i]-p:p>E[i]?p-E[i]:0;
 let best=-1,distance=slack;
 const mine=inRow.get(r)??[],row=rows[r];
 for(const list of [mine,row]){
  const j=search(list,i=>E[i]>=p);
  for(const i of [list[j-1],list[j]])if(i!==undefined&&away(i)<distance){best=i;distance=away(i)}
  if(best>=0&&distance===0)break}
 return best}

function tip(i,x,y){
 const box=el("tip");box.textContent="";box.dataset.operation=indexOf(i);
 const who=make("div","who",undefined,box);make("b","",nameOf(i),who);who.append(" · "+process(i)+" · "+OUTCOME[O.outcomes[i]]);
 for(const text of lines(i))make("code","",text,box);
 if(stuck.has(i))make("div","bad","cannot come next in any order",box);
 else if(rank.has(i))make("div","good","position "+rank.get(i)+" in the longest valid order",box);
 if(chosen)chosen.cycle.forEach((e,n)=>{if(at(e[0])===i)make("div",tone(e[2])==="rw"?"bad":"good",`${n+1}. before ${nameOf(at(e[1])??0)}: ${e[4]||e[2]}`,box)});
 let when="events "+number(O.invoked[i])+" to "+(O.completed[i]<0?"the end":number(O.completed[i]));
 if(O.begun&&O.begun[i]>=0){when+=" · from "+clock(O.begun[i],0);
  if(O.ended[i]>=O.begun[i])when+=", for "+(O.ended[i]===O.begun[i]?"under 1 µs":clock(O.ended[i]-O.begun[i],0))}
 make("div","who",when,box);
 box.style.display="block";
 const w=box.offsetWidth,h=box.offsetHeight;
 box.style.left=Math.max(6,Math.min(x+16,innerWidth-w-8))+"px";
 box.style.top=(y+18+h>innerHeight?Math.max(6,y-h-12):y+18)+"px"}
function hideTip(){el("tip").style.display="none"}
function placeOf(i){const box=view.getBoundingClientRect(),a=Math.max(LEFT,X(S[i])),b=Math.min(width,X(E[i]));
 return {x:box.left+(a+b)/2,y:box.top+middleOf(i)}}
function tipAt(i){const p=placeOf(i);tip(i,p.x,p.y)}

function scrollToRow(i){
 if(!rowAt.has(O.row[i]))arrange(false);
 const y=rowAt.get(O.row[i])*ROW;if(y<scrolled||y>scrolled+height-TOP-ROW*1.5)scrollTo(y-(height-TOP)/2)}
function reveal(i){
 scrollToRow(i);const middle=(S[i]+Math.min(E[i],S[i]+(to-from)))/2;
 if(S[i]<from||Math.min(E[i],S[i]+(to-from)/2)>to){const size=Math.min(to-from,Math.max(40*(E[i]-S[i]),byTime?2000:60));show(middle-size/2,middle+size/2)}
 draw()}
function focus(){
 const mine=chosen?chosen.cycle.length?places(chosen.cycle.map(e=>e[0])):stuck.size?[...[...stuck].slice(0,6),...order.slice(-8)]:witness.slice(-30):[];
 if(!byTime&&axisEnd<=60&&shownRows.length<=13){showAll();return}
 if(!mine.length){const size=Math.min(axisEnd,byTime?axisEnd:400);show(-size*.02,size*1.02);return}
 const ends=mine.map(i=>O.outcomes[i]==="o"?E[i]:Math.min(E[i],S[i]+(byTime?1000:6)));
 let a=Math.min(...mine.map(i=>S[i])),b=Math.max(...ends);const pad=(b-a)*.06+(byTime?1:.6);
 show(a-pad,b+pad);const tops=mine.map(i=>rowAt.get(O.row[i])??0);scrollTo(Math.min(...tops)*ROW-ROW);draw()}
function showAll(){show(-axisEnd*.01,axisEnd*1.01)}
function zoom(factor,share=.5){const size=to-from,p=from+share*size,next=Math.min(Math.max(size*factor,byTime?2:3),axisEnd*1.06+2);show(p-share*next,p-share*next+next)}
function step(by){
 if(!witness.length)return;
 const now=witness.indexOf(picked),next=now<0?by>0?0:witness.length-1:(now+by+witness.length)%witness.length;
 picked=witness[next];reveal(picked);tipAt(picked)}

let drag=null;
view.onpointerdown=e=>{drag={x:e.clientX,y:e.clientY,from,to,scrolled,moved:false};view.setPointerCapture(e.pointerId)};
view.onpointerup=e=>{if(drag&&!drag.moved){const box=view.getBoundingClientRect();picked=operationAt(e.clientX-box.left,e.clientY-box.top);draw()}
 drag=null;view.classList.remove("dragged")};
view.onpointercancel=()=>{drag=null;view.classList.remove("dragged")};
view.onpointermove=e=>{
 if(drag){
  if(Math.abs(e.clientX-drag.x)+Math.abs(e.clientY-drag.y)>3)drag.moved=true;if(!drag.moved)return;
  view.classList.add("dragged");hideTip();const move=(drag.x-e.clientX)*(drag.to-drag.from)/(width-LEFT);
  scrollTo(drag.scrolled+drag.y-e.clientY);show(drag.from+move,drag.to+move);return}
 const box=view.getBoundingClientRect(),i=operationAt(e.clientX-box.left,e.clientY-box.top);
 if(i!==hover){hover=i;draw()}
 i<0?hideTip():tip(i,e.clientX,e.clientY)};
view.onpointerleave=()=>{if(hover>=0){hover=-1;draw()}hideTip()};
view.ondblclick=e=>zoom(.4,Math.max(0,(e.clientX-view.getBoundingClientRect().left-LEFT)/(width-LEFT)));
view.addEventListener("wheel",e=>{
 if(Math.abs(e.deltaX)>Math.abs(e.deltaY)){e.preventDefault();const by=e.deltaX*(to-from)/(width-LEFT);show(from+by,to+by);return}
 if(!e.ctrlKey&&!e.metaKey&&document.activeElement!==view)return;
 e.preventDefault();if(e.shiftKey){scrollTo(scrolled+e.deltaY);draw();return}
 zoom(Math.exp(e.deltaY*.0016),Math.max(0,Math.min(1,(e.clientX-view.getBoundingClientRect().left-LEFT)/(width-LEFT))))},{passive:false});
view.onkeydown=e=>{
 if(e.ctrlKey||e.metaKey||e.altKey)return;
 const by=(to-from)*.15,act={ArrowLeft:()=>show(from-by,to-by),ArrowRight:()=>show(from+by,to+by),
  ArrowUp:()=>{scrollTo(scrolled-ROW);draw()},ArrowDown:()=>{scrollTo(scrolled+ROW);draw()},
  "+":()=>zoom(.6),"=":()=>zoom(.6),"-":()=>zoom(1.6),"0":showAll,Home:showAll,w:focus,n:()=>step(1),p:()=>step(-1),
  Escape:()=>{picked=-1;hideTip();draw()}}[e.key];
 if(act){e.preventDefault();act()}};
const pan=e=>{const p=(e.clientX-map.getBoundingClientRect().left-LEFT)/(width-LEFT)*axisEnd,half=(to-from)/2;show(p-half,p+half)};
map.onpointerdown=e=>{map.setPointerCapture(e.pointerId);pan(e);map.onpointermove=pan};
map.onpointerup=map.onpointercancel=()=>map.onpointermove=null;
el("focus").onclick=focus;el("whole").onclick=showAll;el("in").onclick=()=>zoom(.5);el("out").onclick=()=>zoom(2);
el("only").onclick=()=>{arrange(el("only").getAttribute("aria-pressed")!=="true");draw()};
el("clock").onclick=()=>{byTime=!byTime;el("clock").setAttribute("aria-pressed",byTime);computeExtents();linearize();density=null;focus()};
let nextHit=0;
el("find").oninput=e=>{
 const needle=e.target.value.trim().toLowerCase();nextHit=0;hits=null;
 if(needle){hits=new Set;for(let i=0;i<N;i++)if((nameOf(i)+" "+label(i)+" "+process(i)).toLowerCase().includes(needle))hits.add(i)}
 draw()};
el("find").onkeydown=e=>{
 if(e.key==="Escape"){e.target.value="";hits=null;draw()}
 if(e.key==="Enter"&&hits?.size){picked=[...hits][nextHit++%hits.size];reveal(picked);tipAt(picked)}};
addEventListener("keydown",e=>{if(e.key==="/"&&document.activeElement!==el("find")){e.preventDefault();el("find").focus()}});

function legend(){
 const box=el("legend");box.textContent="";
 const say=(style,text)=>{const s=make("span","",undefined,box),i=make("i","","",s);Object.assign(i.style,style);s.append(text)};
 if(witness.length)say({background:"var(--accent-soft)",borderColor:"var(--accent)"},"witness");
 if(order.length)say({background:"var(--accent)"},"position in the longest valid order; the line joins the linearization points");
 if(stuck.size)say({background:"var(--bad-soft)",borderColor:"var(--bad)"},"cannot be ordered");
 say({background:"var(--bar)",borderColor:"var(--edge)"},marked.size?"other operations":"operation");
 if(D.outcomes.info)say({background:"linear-gradient(90deg,var(--bar),transparent)",border:"1.5px dashed var(--edge)"},"unknown outcome: may take effect later, or never");
 if(D.outcomes.fail)say({border:"1.5px dashed var(--edge)"},"failed ✗");
 if(D.faults.length)say({background:"var(--maybe)",width:"3px"},"fault")}
function repaint(){colours={};draw()}
el("theme").onclick=()=>{
 const root=document.documentElement,dark=getComputedStyle(root).colorScheme==="dark";
 root.dataset.theme=dark?"light":"dark";repaint()};
matchMedia("(prefers-color-scheme:dark)").addEventListener("change",repaint);
let wide=innerWidth;
addEventListener("resize",()=>{resize();if(innerWidth!==wide){wide=innerWidth;lattice();picture()}});
// For scripts and tests: the screen position of an operation.
window.comityPage={placeOf:index=>placeOf(at(index))};
choose(FIRST);
})();
